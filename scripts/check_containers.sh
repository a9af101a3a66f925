#!/bin/sh
# Runs the files in deploy/ for Docker and Kubernetes with the binaries in target/dist (scripts/build_release.sh). Docker builds
# the image from the Dockerfile. Compose starts a coordinator, two workers and Prometheus as compose.yaml says, stops them,
# removes them, and starts them again. A Kubernetes cluster of one host, made for this, runs the commands in the comment of
# p2p-core.yaml, and then restarts all pods. Exits with 1 if something is wrong, and leaves nothing running.
#
# No image registry is needed: Debian's image is made with debootstrap (once, in target/containers). In the image with Rust,
# `cargo` only copies the binaries. Prometheus is Debian's. Grafana is left out.
#
# Everything, Docker included, runs in namespaces of its own, without a network. Needs Linux, root, and programs from Debian and
# conda-forge; if one is missing, it says which and exits with 0:
#   apt-get install docker.io containernetworking-plugins debootstrap curl openssl iproute2
#   micromamba create --prefix DIR --channel conda-forge docker-compose kubernetes-server kubernetes-client etcd coredns
#   PATH=DIR/bin:$PATH scripts/check_containers.sh
set -eu
cd "$(dirname "$0")/.."
programs="docker dockerd containerd debootstrap curl openssl ip docker-compose
    kube-apiserver kube-controller-manager kube-scheduler kubelet kubectl etcd coredns"
target=$(mkdir -p "${CARGO_TARGET_DIR:-target}/containers" && cd "${CARGO_TARGET_DIR:-target}" && pwd)
debian=$(sed -n 's/^FROM \(debian:.*\)/\1/p' deploy/Dockerfile)

# outside: prepares what needs a network, then runs this script again in namespaces of its own.
outside() {
    for program in $programs; do
        command -v "$program" >/dev/null || { echo "$program is not installed; --help says where to get it" >&2; exit 1; }
    done
    [ "$(id -u)" = 0 ] || { echo "only root can run this" >&2; exit 1; }

    base=$target/containers/debian
    if ! [ -e "$base.tar" ]; then
        echo "==> Debian"
        suite=$(echo "$debian" | sed 's/^debian:\(.*\)-slim$/\1/')
        rm -rf "$base"
        debootstrap --variant=minbase --include=ca-certificates "$suite" "$base" >"$base.log" 2>&1 ||
            { tail -n 20 "$base.log" >&2; exit 1; }
        rm -rf "$base"/var/cache/apt/* "$base"/var/lib/apt/lists/*
        tar --create --file "$base.tar.part" --directory "$base" . && mv "$base.tar.part" "$base.tar"
        rm -rf "$base"
    fi
    # shellcheck source=scripts/lib/programs.sh
    . scripts/lib/programs.sh
    prometheus=$(prometheus_program prometheus "$target/containers")

    work=$(mktemp -d)
    trap clean EXIT
    trap 'exit 130' INT TERM
    timeout --foreground --kill-after=10 900 unshare --mount --net --ipc --pid --fork --kill-child --mount-proc \
        "$0" --inside "$work" "$prometheus"
}

# shellcheck disable=SC2317  # called by the trap
clean() {
    rm -rf "$work"
    # No namespace removes control groups. Those that somebody else uses stay.
    find /sys/fs/cgroup -depth -type d \( -path '*/docker*' -o -path '*/k8s.io*' \) -exec rmdir {} \; 2>/dev/null || true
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

start_docker() {
    export DOCKER_HOST=unix:///run/docker.sock
    dockerd --host "$DOCKER_HOST" --data-root "$work/docker" --exec-opt native.cgroupdriver=cgroupfs >"$work/dockerd.log" 2>&1 &
    await 'Server Version' docker info
}

# image NAME SCRIPT [CHANGE]: makes an image from Debian's with a script that runs in it as root, and sees $work/files.
image() {
    quietly docker run --name made --network none --volume "$work/files:/files:ro" "$debian" sh -ec "$2"
    quietly docker commit --change "${3:-CMD []}" made "$1"
    quietly docker rm made
}

# images: builds p2p-core, after making the images that would come from a registry.
images() {
    quietly docker import "$target/containers/debian.tar" "$debian"
    mkdir "$work/files"
    tar --extract --gzip --file "$target"/dist/p2p-core-*.tar.gz --directory "$work/files" --strip-components 1
    # shellcheck disable=SC2016  # no variables here
    image "$(sed -n 's/^FROM \(rust:[^ ]*\) .*/\1/p' deploy/Dockerfile)" 'cp -r /files/bin /ready
        printf "#!/bin/sh\nmkdir -p target/release && cp /ready/* target/release/\n" >/usr/local/bin/cargo
        chmod +x /usr/local/bin/cargo'
    if [ -n "$prometheus" ]; then
        cp "$prometheus" "$work/files/prometheus"
        image "$(sed -n 's/^ *image: \(prom.*\)/\1/p' deploy/compose.yaml)" \
            'cp /files/prometheus /bin/; install -d -o nobody /prometheus' 'USER nobody'
    fi
    # The first container of each pod in Kubernetes, which only holds its namespaces.
    image pause:1 true 'ENTRYPOINT ["/bin/sleep", "infinity"]'
    DOCKER_BUILDKIT=1 quietly docker build --network host --file deploy/Dockerfile --tag p2p-core .
}

compose() { docker-compose --file deploy/compose.yaml "$@"; }
# up: starts the services, and waits until all nodes see each other.
up() {
    # shellcheck disable=SC2086  # several services
    quietly compose up --no-build --detach --wait --wait-timeout 180 $services
    for node in coordinator-1 worker-1 worker-2; do
        await "^$node .* alive" compose exec -T worker-2 p2pctl cluster nodes
    done
}
certificate() { compose exec -T worker-1 cat /var/lib/p2p-node/node_cert.pem; }

check_compose() {
    services="coordinator-1 worker-1 worker-2 ${prometheus:+prometheus}"
    echo "==> up"
    up
    compose exec -T coordinator-1 p2pctl cluster nodes
    for node in coordinator-1 worker-1 worker-2; do
        [ "$(compose exec -T $node stat --format %u:%g /proc/1)" = 10001:10001 ] || { echo "$node: wrong user" >&2; exit 1; }
    done
    quietly curl --silent --show-error --fail --insecure https://127.0.0.1:8001/readyz
    if [ -n "$prometheus" ]; then
        await '"3"' curl --silent --get --data-urlencode 'query=sum(up{job="p2p"})' http://127.0.0.1:9090/api/v1/query
    fi
    before=$(certificate)

    echo "==> stop"
    quietly compose stop
    for node in coordinator-1 worker-1 worker-2; do
        code=$(docker inspect --format '{{.State.ExitCode}}' "deploy-$node-1")
        [ "$code" = 0 ] || { compose logs $node >&2; echo "$node: exit code $code" >&2; exit 1; }
    done

    echo "==> down, and up again"
    quietly compose down
    up
    [ "$(certificate)" = "$before" ] || { echo "worker-1 has lost its certificate" >&2; exit 1; }
    quietly compose down --volumes
}

# rollout NAME: waits until the pods of a StatefulSet are ready.
rollout() {
    kubectl rollout status --timeout 120s "statefulset/$1" >/dev/null || { kubectl get pods,events >&2; exit 1; }
}

# alive: waits until each pod is ready, and its node alive at the pod's address.
alive() {
    rollout p2p-coordinator
    rollout p2p-worker
    for node in p2p-coordinator-0 p2p-worker-0 p2p-worker-1 p2p-worker-2; do
        await "^$node .* alive 10\.79\.2\." kubectl exec p2p-worker-0 -- p2pctl cluster nodes
    done
    kubectl exec p2p-worker-0 -- p2pctl cluster nodes
}

check_kubernetes() {
    # shellcheck source=scripts/lib/kubernetes.sh
    . scripts/lib/kubernetes.sh
    name=$(sed -n 's/^# .*#image: \([^#]*\)#.*/\1/p' deploy/kubernetes/p2p-core.yaml)
    docker tag p2p-core "$name"
    start_kubernetes "$work/kubernetes" "$name"
    # The strictest of Kubernetes' standards for pods.
    quietly kubectl label namespace default pod-security.kubernetes.io/enforce=restricted
    for number in 1 2 3 4; do quietly make_volume "$number"; done

    echo "==> the commands in p2p-core.yaml"
    sed -n '/^# Once/q; s/^#   //p' deploy/kubernetes/p2p-core.yaml >"$work/first"
    sed -n '/^# Once/,$s/^#   //p' deploy/kubernetes/p2p-core.yaml >"$work/second"
    mkdir "$work/shop"
    ln -s "$PWD/deploy" "$work/shop/deploy"
    (cd "$work/shop" && env PATH="$work/files/bin:$PATH" sh -ex "$work/first")
    rollout p2p-coordinator
    (cd "$work/shop" && sh -ex "$work/second")
    alive

    echo "==> clients"
    # Whichever pod a client is sent to must have a certificate with the name of the Service.
    addresses=$(kubectl get endpointslices --selector kubernetes.io/service-name=p2p \
        --output 'jsonpath={.items[*].endpoints[*].addresses[*]}')
    [ -n "$addresses" ] || { echo "the Service p2p has no pods" >&2; exit 1; }
    for address in $addresses; do
        quietly curl --silent --show-error --fail --cacert "$work/shop/certs/ca_cert.pem" \
            --resolve "p2p.default.svc:8001:$address" https://p2p.default.svc:8001/readyz
    done

    echo "==> restart"
    # The token is used up: only with their state can the workers come back.
    quietly kubectl rollout restart statefulset/p2p-coordinator statefulset/p2p-worker
    alive
    quietly kubectl delete --filename deploy/kubernetes/p2p-core.yaml
    quietly kubectl wait --for=delete pod --selector app=p2p --timeout 60s
}

case ${1:-} in
    "") outside ;;
    --inside)
        work=$2 prometheus=$3
        # Debian's `docker` brings BuildKit; others may lack it.
        export HOME="$work" PATH="/usr/bin:$PATH"
        # What is here belongs to the host.
        mount -t tmpfs none /run
        ip link set lo up
        echo "==> images"
        start_docker
        images
        check_compose
        check_kubernetes
        echo "everything works"
        ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0" ;;
    *) echo "unknown argument $1; try --help" >&2; exit 2 ;;
esac
