# shellcheck shell=sh
# Sourced by scripts in the parent folder.

# prometheus_program NAME DIRECTORY: prints the path of `prometheus` or `promtool`, either installed or from Debian's
# package, unpacked in DIRECTORY; prints nothing if there is no such package. The package is not installed, because that
# would start a service.
prometheus_program() {
    if command -v "$1"; then return; fi
    unpacked=$(cd "$2" && pwd)/prometheus/usr/bin/$1
    if ! [ -x "$unpacked" ] && command -v apt-get >/dev/null; then
        # A new machine has no list of packages yet; only root can fetch it.
        (cd "$2" && { apt-get download -q prometheus || { apt-get update -q && apt-get download -q prometheus; }; } &&
            dpkg-deb -x prometheus_*.deb prometheus) >&2 || true
    fi
    if [ -x "$unpacked" ]; then echo "$unpacked"; fi
}

# conda_program NAME DIRECTORY [VERSION]: prints the path of a program, either installed or from conda-forge's package of that name,
# which micromamba installs in DIRECTORY; prints nothing if it cannot be had. With VERSION, no other version will do.
conda_program() {
    if [ -z "${3:-}" ] || "$1" --version 2>/dev/null | grep -Fw -e "$3" -e "v$3" >/dev/null; then
        if command -v "$1"; then return; fi
    fi
    unpacked=$(cd "$2" && pwd)/conda-$1${3:+-$3}
    if ! [ -x "$unpacked/bin/$1" ] && command -v micromamba >/dev/null; then
        micromamba create -q -y -p "$unpacked" -c conda-forge "$1${3:+==$3}" >&2 || true
    fi
    if [ -x "$unpacked/bin/$1" ]; then echo "$unpacked/bin/$1"; fi
}
