# shellcheck shell=sh disable=SC2154  # the caller sets $target and $work
# Sourced by the checks of containers, in the root of the repository: images without a registry. Debian's is made with
# debootstrap. In the image with Rust, `cargo` only copies the binaries of target/dist. Prometheus is Debian's.

debian=$(sed -n 's/^FROM \(debian:.*\)/\1/p' deploy/Dockerfile)
rust=$(sed -n 's/^FROM \(rust:[^ ]*\) .*/\1/p' deploy/Dockerfile)

# prepare_images: downloads what `images` needs, and sets $prometheus.
prepare_images() {
    scripts/lib/debian.sh "$target/containers/slim" "$(echo "$debian" | sed 's/^debian:\(.*\)-slim$/\1/')" ca-certificates
    # shellcheck source=scripts/lib/programs.sh
    . scripts/lib/programs.sh
    prometheus=$(prometheus_program prometheus "$target/containers")
}

# await TEXT COMMAND...: repeats the command until its output contains TEXT, for about a minute.
await() {
    text=$1 tries=0
    shift
    until "$@" 2>&1 | tr -s ' ' | grep -q -- "$text"; do
        tries=$((tries + 1))
        if [ $tries -gt 120 ]; then
            echo "no \"$text\" from: $*" >&2
            "$@" >&2 || true
            exit 1
        fi
        sleep 0.5
    done
}

# quietly COMMAND...: runs a command, and prints its output only if it fails.
quietly() { "$@" >"$work/output" 2>&1 || { cat "$work/output" >&2; exit 1; }; }

# image NAME SCRIPT [CHANGE]: makes an image from Debian's with a script that runs in it as root, and sees $work/files.
image() {
    quietly docker run --name made --network none --volume "$work/files:/files:ro" "$debian" sh -ec "$2"
    quietly docker commit --change "${3:-CMD []}" made "$1"
    quietly docker rm made
}

# images: makes the images that would come from a registry.
images() {
    tar --create --directory "$target/containers/slim" . | quietly docker import - "$debian"
    mkdir "$work/files"
    tar --extract --gzip --file "$target"/dist/p2p-core-*.tar.gz --directory "$work/files" --strip-components 1
    # shellcheck disable=SC2016  # no variables here
    image "$rust" 'cp -r /files/bin /ready
        printf "#!/bin/sh\nmkdir -p target/release && cp /ready/* target/release/\n" >/usr/local/bin/cargo
        chmod +x /usr/local/bin/cargo'
    if [ -n "$prometheus" ]; then
        cp "$prometheus" "$work/files/prometheus"
        image "$(sed -n 's/^ *image: \(prom.*\)/\1/p' deploy/compose.yaml)" \
            'cp /files/prometheus /bin/; install -d -o nobody /prometheus' 'USER nobody'
    fi
    # The first container of each pod in Kubernetes, which only holds its namespaces.
    image pause:1 true 'ENTRYPOINT ["/bin/sleep", "infinity"]'
}
