#!/bin/sh
# Simulates two hosts on one network, coordinator-1 (10.0.0.7 and 203.0.113.7) and worker-1 (10.0.0.8, also called host), and
# runs a command as root in /root of the first:
#
#   scripts/lib/hosts.sh P2PCTL COMMAND...
#
# Each host has its own ports, /etc, /media, /root, /run and /var/lib. Installed are the program P2PCTL, p2p-node, a systemctl
# that runs only this service, and an ssh that runs commands on worker-1. This takes no root, and the kernel removes all
# processes, files and links when COMMAND ends, however it ends. Exits with 77 where hosts cannot be simulated, and says why.
#
# With HOSTS_KIND=ipv6 the hosts have only IPv6 addresses, with HOSTS_KIND=without-systemd no systemd.
#
# Example: scripts/lib/hosts.sh target/debug/p2pctl /bin/sh -c 'p2pctl init && ssh host hostname'
# Needs unshare and nsenter (util-linux), ip (iproute2), and a kernel that lets this user create namespaces.
set -eu
installed=/usr/local/sbin
own='/media /root /run /var/lib'

# The installed programs are this file under other names.
case ${0##*/} in
    ssh)
        shift
        read -r worker <$installed/worker-1.pid
        exec nsenter --target "$worker" --mount --uts --net sh -c "cd && $*"
        ;;
    runuser)
        shift 3
        exec "$@"
        ;;
    p2p-node)
        while [ $# -gt 0 ]; do
            case $1 in
                --config) config=$2 ;;
                --set) export "P2PNODE_$(echo "${2%%=*}" | tr '[:lower:]' '[:upper:]')=${2#*=}" ;;
                --join) cat >/run/join-token && export P2PNODE_JOIN_TOKEN_FILE=/run/join-token ;;
                *) echo "p2p-node: $1 is not simulated" >&2 && exit 2 ;;
            esac
            shift 2
        done
        # The node within p2pctl exits when its stdin closes, which this pipe never does.
        [ -p /run/open ] || mkfifo /run/open
        exec p2pctl dev-node --config "$config" <>/run/open
        ;;
    systemctl)
        unit=p2p-node.service
        for word; do
            case $word in
                "$unit") ;;
                # This unit can be enabled and disabled, but runs nothing.
                p2p-names.service)
                    case $1 in
                        enable) touch /run/names-enabled ;;
                        disable) rm -f /run/names-enabled ;;
                        is-enabled) [ -e /run/names-enabled ] || exit 1 ;;
                    esac
                    exit 0
                    ;;
                *.service | *.socket) echo "systemctl: $word is not simulated" >&2 && exit 2 ;;
            esac
        done
        # The unit that p2pctl wrote, or that of the package if this machine has it.
        setting() { cat /etc/systemd/system/$unit /usr/lib/systemd/system/$unit 2>/dev/null | sed -n "s/^$1=//p"; }
        case $1 in
            enable) touch /run/enabled ;;
            disable) rm -f /run/enabled ;;
            is-enabled) [ -e /run/enabled ] ;;
            is-active) [ -e /run/node.pid ] && echo active ;;
            start) setsid "$0" serve >"$installed/$(hostname).log" 2>&1 & ;;
            serve)
                mkdir -p /run/p2p
                cd "$(setting WorkingDirectory)"
                # shellcheck disable=SC2091  # the setting is a command
                $(setting ExecStart) &
                echo $! >/run/node.pid
                wait $! || true
                rm /run/node.pid
                ;;
            stop)
                ! [ -e /run/node.pid ] || kill "$(cat /run/node.pid)"
                while [ -e /run/node.pid ]; do sleep 0.05; done
                ;;
            daemon-reload | reset-failed) ;;
            *) echo "systemctl: $1 is not simulated" >&2 && exit 2 ;;
        esac
        exit
        ;;
esac

# become NAME ADDRESS...: makes these namespaces a host.
become() {
    hostname "$1"
    shift
    ip link set lo up
    ip link set eth0 up
    if [ "${HOSTS_KIND:-}" = ipv6 ]; then
        ip address add "fd00::${1##*.}" dev eth0 nodad
        ip route add default via fd00::1
    else
        for address; do ip address add "$address" dev eth0; done
        ip route add default via 10.0.0.1
    fi
    # The new /etc is filled before it replaces the old one.
    mount -t tmpfs etc /media
    ! [ -e /etc/ld.so.cache ] || cp /etc/ld.so.cache /media/
    printf 'root:x:0:0::/root:/bin/sh\np2p:x:0:0::/var/lib/p2p-node:/bin/false\n' >/media/passwd
    printf '127.0.0.1 localhost\n10.0.0.7 coordinator-1\n10.0.0.8 worker-1 host\n' >/media/hosts
    echo 'p2p:x:0:' >/media/group
    echo 'hosts: files' >/media/nsswitch.conf
    mount --move /media /etc
    for folder in $own; do mount -t tmpfs own "$folder"; done
    mkdir -p /run/secrets /media/usb
    [ "${HOSTS_KIND:-}" = without-systemd ] || mkdir -p /run/systemd/system
}

namespaces='--user --map-root-user --net --mount --uts --pid --fork --kill-child=KILL --mount-proc'
case ${1:-} in
    coordinator-1)
        mount -t tmpfs programs $installed
        for name in p2p-node runuser ssh systemctl; do install -m 755 "$0" $installed/$name; done
        # They may be below a folder that the host replaces.
        touch $installed/p2pctl $installed/command
        mount --bind "$2" $installed/p2pctl
        mount --bind "$3" $installed/command
        shift 3
        mount -t tmpfs run /run
        mkdir /run/netns
        ip netns add worker-1
        ip link add eth0 type veth peer name eth0 netns worker-1
        mkfifo $installed/ready
        nsenter --net=/run/netns/worker-1 unshare --mount --uts sh "$0" worker-1 </dev/null &
        echo $! >$installed/worker-1.pid
        read -r _ <$installed/ready
        become coordinator-1 10.0.0.7/24 203.0.113.7/32
        cd
        code=0
        $installed/command "$@" || code=$?
        [ $code = 0 ] || tail -n 20 $installed/*.log >&2 || true
        exit $code
        ;;
    worker-1)
        become worker-1 10.0.0.8/24
        echo >$installed/ready
        exec sleep infinity
        ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0" ;;
    *)
        [ $# -ge 2 ] || { echo "usage: $0 P2PCTL COMMAND...; see $0 --help" >&2; exit 2; }
        for folder in $installed $own; do [ -d "$folder" ] || { echo "there is no $folder" >&2; exit 77; }; done
        # shellcheck disable=SC2086  # several words
        unshare $namespaces sh -c 'mount -t tmpfs run /run && ip link add eth0 type veth' || exit 77
        # shellcheck disable=SC2086  # several words
        HOME=/root PATH=$installed:$PATH exec unshare $namespaces sh "$0" coordinator-1 "$@"
        ;;
esac
