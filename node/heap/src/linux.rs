//! Calls of Linux that neither `nix`, `rustix` nor `socket2` wraps. On other systems they fail, or find nothing.

use std::{
    ffi::{c_int, c_ulong, c_void},
    fs::File,
    io,
    os::fd::{AsFd, AsRawFd as _, FromRawFd as _, OwnedFd},
    process::Command,
};

const IPPROTO_TCP: c_int = 6;
const TCP_INFO: c_int = 11;
const TCP_SAVE_SYN: c_int = 27;
const TCP_SAVED_SYN: c_int = 28;
const SIOCGSKNS: c_ulong = 0x894c;
const F_SETSIG: c_int = 10;
const F_SETLEASE: c_int = 1024;
const F_RDLCK: c_int = 0;
const SIGURG: c_int = 23;
/// The longest value that is read. The headers of a SYN have 120 bytes, and the fields of `tcp_info` that we use end at 232.
const OPTION_MAX: u32 = 256;

// SAFETY: these are the signatures in getsockopt(2), where `socklen_t` has 32 bits, and in ioctl(2) and fcntl(2).
unsafe extern "C" {
    fn setsockopt(socket: c_int, level: c_int, name: c_int, value: *const c_void, length: u32) -> c_int;
    fn getsockopt(socket: c_int, level: c_int, name: c_int, value: *mut c_void, length: *mut u32) -> c_int;
    fn ioctl(file: c_int, request: c_ulong, ...) -> c_int;
    fn fcntl(file: c_int, command: c_int, ...) -> c_int;
}

/// Sets whether the kernel keeps the SYN of each connection to `listener`, for [`take_saved_syn`].
///
/// # Errors
///
/// The system lacks the option.
pub fn set_save_syn(listener: impl AsFd, saves: bool) -> io::Result<()> {
    if !cfg!(target_os = "linux") {
        return Err(io::ErrorKind::Unsupported.into());
    }
    let value = c_int::from(saves);
    let socket = listener.as_fd().as_raw_fd();
    // SAFETY: the socket is open, and the kernel reads only the bytes of `value`.
    let result =
        unsafe { setsockopt(socket, IPPROTO_TCP, TCP_SAVE_SYN, (&raw const value).cast(), c_int::BITS / 8) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// The headers of the SYN that has opened the accepted `connection`. Returns `None` if the kernel has not saved the SYN, as under
/// SYN cookies, and for a second call.
pub fn take_saved_syn(connection: impl AsFd) -> Option<Vec<u8>> {
    tcp_option(connection, TCP_SAVED_SYN)
}

/// The `struct tcp_info` of `connection`.
pub fn tcp_info(connection: impl AsFd) -> Option<Vec<u8>> {
    tcp_option(connection, TCP_INFO)
}

/// The value of a TCP option; `None` if it is empty or cannot be read.
fn tcp_option(connection: impl AsFd, name: c_int) -> Option<Vec<u8>> {
    if !cfg!(target_os = "linux") {
        return None;
    }
    let mut value = [0_u8; OPTION_MAX as usize];
    let mut length = OPTION_MAX;
    let socket = connection.as_fd().as_raw_fd();
    // SAFETY: the socket is open, and the kernel writes at most `length` bytes, which `value` has.
    let result = unsafe { getsockopt(socket, IPPROTO_TCP, name, value.as_mut_ptr().cast(), &raw mut length) };
    if result != 0 || length == 0 {
        return None;
    }
    Some(value.get(..length as usize)?.to_vec())
}

/// The network namespace in which `socket` was created, for setns(2).
///
/// # Errors
///
/// The descriptor is no socket, or the caller lacks `CAP_NET_ADMIN` in that namespace.
pub fn network_namespace_of(socket: impl AsFd) -> io::Result<OwnedFd> {
    if !cfg!(target_os = "linux") {
        return Err(io::ErrorKind::Unsupported.into());
    }
    // The number of an ioctl may mean something else for another kind of file.
    let file = File::from(socket.as_fd().try_clone_to_owned()?);
    if !std::os::unix::fs::FileTypeExt::is_socket(&file.metadata()?.file_type()) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // SAFETY: the socket is open, and this request takes no argument.
    let namespace = unsafe { ioctl(file.as_raw_fd(), SIOCGSKNS) };
    if namespace < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the kernel has just opened this descriptor, so nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(namespace) })
}

/// Whether any process has `file` open for writing: the kernel then refuses a read lease. Also `false` if the file system has no
/// leases. `file` itself must be open only for reading, and is closed to end the lease.
pub fn has_writer(file: File) -> bool {
    if !cfg!(target_os = "linux") {
        return false;
    }
    // SAFETY: the file is open, and both commands take an integer.
    let result = unsafe {
        // A writer that arrives during the lease causes a signal. SIGIO would end this process, but SIGURG is ignored.
        fcntl(file.as_raw_fd(), F_SETSIG, SIGURG);
        fcntl(file.as_raw_fd(), F_SETLEASE, F_RDLCK)
    };
    result != 0 && io::Error::last_os_error().kind() == io::ErrorKind::WouldBlock
}

/// Makes the kernel kill the process of `command` when the thread that spawns it ends, even by SIGKILL. So spawn it on the main
/// thread. The process's own children are not killed, and neither is a set-user-ID program such as sudo.
#[cfg(target_os = "linux")]
pub fn kill_with_this_thread(command: &mut Command) {
    use std::os::unix::process::{CommandExt as _, parent_id};
    const PR_SET_PDEATHSIG: c_int = 1;
    const SIGKILL: c_ulong = 9;
    // SAFETY: this is the signature in prctl(2).
    unsafe extern "C" {
        fn prctl(option: c_int, ...) -> c_int;
    }

    let parent = std::process::id();
    let request_signal = move || {
        // SAFETY: this option takes one integer.
        if unsafe { prctl(PR_SET_PDEATHSIG, SIGKILL) } != 0 {
            return Err(io::Error::last_os_error());
        }
        // A parent that has ended since the fork causes no signal.
        if parent_id() != parent {
            return Err(io::ErrorKind::NotFound.into());
        }
        Ok(())
    };
    // SAFETY: between fork and exec, the closure only makes two system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(request_signal) };
}

/// Does nothing, since only Linux ends a process with its parent.
#[cfg(not(target_os = "linux"))]
pub fn kill_with_this_thread(_command: &mut Command) {}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use std::{os::unix::process::ExitStatusExt as _, thread};

    #[test]
    fn a_child_is_killed_with_the_thread_that_has_spawned_it() {
        let mut command = Command::new("sleep");
        kill_with_this_thread(command.arg("20"));
        let mut child = thread::spawn(move || command.spawn()).join().unwrap().unwrap();
        assert_eq!(child.wait().unwrap().signal(), Some(9));
    }
}
