/* Preloaded into a node that opens the fixtures. Their certificates and tokens must not expire, and the addresses in them
   belong to nobody in this test. */
#include <errno.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec -= AGE_SECONDS;
    return result;
}

int connect(int socket, const struct sockaddr *address, socklen_t length) {
    errno = ECONNREFUSED;
    return -1;
}
