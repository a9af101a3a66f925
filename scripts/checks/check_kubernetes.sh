#!/bin/sh
# Runs deploy/kubernetes with the binaries in target/dist (scripts/build_release.sh). A Kubernetes cluster of one host, made for
# this, runs the commands in the comment of p2p-core.yaml, and then restarts all pods. Exits with 1 if something is wrong, and
# leaves nothing running.
#
# Everything, Docker included, runs in namespaces of its own, without a network. Needs Linux, root, and programs from Debian and
# conda-forge; if one is missing, it says which:
#   apt-get install docker.io containernetworking-plugins debootstrap curl openssl iproute2
#   micromamba create --prefix DIR --channel conda-forge kubernetes-server kubernetes-client etcd coredns
#   PATH=DIR/bin:$PATH scripts/checks/check_kubernetes.sh
set -eu
cd "$(dirname "$0")/../.."
programs="docker dockerd containerd debootstrap curl openssl ip
    kube-apiserver kube-controller-manager kube-scheduler kubelet kubectl etcd coredns"
target=$(mkdir -p "${CARGO_TARGET_DIR:-target}/containers" && cd "${CARGO_TARGET_DIR:-target}" && pwd)
# shellcheck source=scripts/lib/images.sh
. scripts/lib/images.sh

# outside: prepares what needs a network, then runs this script again in namespaces of its own.
outside() {
    for program in $programs; do
        command -v "$program" >/dev/null || { echo "$program is not installed; --help says where to get it" >&2; exit 1; }
    done
    [ "$(id -u)" = 0 ] || { echo "only root can run this" >&2; exit 1; }

    prepare_images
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

start_docker() {
    export DOCKER_HOST=unix:///run/docker.sock
    dockerd --host "$DOCKER_HOST" --data-root "$work/docker" --exec-opt native.cgroupdriver=cgroupfs >"$work/dockerd.log" 2>&1 &
    await 'Server Version' docker info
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
        DOCKER_BUILDKIT=1 quietly docker build --network host --file deploy/Dockerfile --tag p2p-core .
        check_kubernetes
        echo "everything works"
        ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p}' "$0" ;;
    *) echo "unknown argument $1; try --help" >&2; exit 2 ;;
esac
