# shellcheck shell=sh
# Sourced by scripts/checks/check_kubernetes.sh, in namespaces of its own: a Kubernetes cluster of one host, without a network. Pods
# are at 10.79.2.0/24, the host at 10.79.2.1. Who is on that network may do anything.

# start_kubernetes DIRECTORY IMAGE: starts it with all files and logs in DIRECTORY, and with an image of Docker's, waits until
# it runs pods, and sets KUBECONFIG.
start_kubernetes() {
    kubernetes=$1
    host=10.79.2.1
    mkdir "$kubernetes" "$kubernetes/cni"
    export KUBECONFIG="$kubernetes/config"
    ip link add pods type bridge
    ip address add $host/24 dev pods
    ip link set pods up
    # Docker allows forwarding on its own bridges only.
    iptables --policy FORWARD ACCEPT
    echo "==> Kubernetes"
    start_api
    start_service kube-controller-manager --kubeconfig="$KUBECONFIG" --leader-elect=false \
        --service-account-private-key-file="$kubernetes/accounts.pem"
    start_service kube-scheduler --kubeconfig="$KUBECONFIG" --leader-elect=false
    printf '.:53 {\n bind %s\n kubernetes cluster.local {\n kubeconfig %s\n }\n}\n' $host "$KUBECONFIG" >"$kubernetes/Corefile"
    start_service coredns -conf "$kubernetes/Corefile"
    start_containerd
    docker save "$2" pause:1 | ctr --namespace k8s.io images import - >/dev/null
    start_kubelet
    await ' Ready' kubectl get nodes
    await default kubectl get serviceaccounts
}

# start_service PROGRAM ARGUMENT...: runs it in the background.
start_service() { "$@" >"$kubernetes/$1.log" 2>&1 & }

start_api() {
    openssl genrsa -out "$kubernetes/accounts.pem" 2048 2>/dev/null
    echo 'secret,admin,admin,system:masters' >"$kubernetes/tokens"
    cat >"$KUBECONFIG" <<END
apiVersion: v1
kind: Config
clusters: [{ name: check, cluster: { server: "https://$host:6443", insecure-skip-tls-verify: true } }]
users: [{ name: admin, user: { token: secret } }]
contexts: [{ name: check, context: { cluster: check, user: admin } }]
current-context: check
END
    start_service etcd --data-dir "$kubernetes/etcd" \
        --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379
    start_service kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address="$host" \
        --cert-dir="$kubernetes/certs" --token-auth-file="$kubernetes/tokens" --authorization-mode=AlwaysAllow \
        --service-cluster-ip-range=10.79.3.0/24 --service-account-issuer=https://check \
        --service-account-key-file="$kubernetes/accounts.pem" \
        --service-account-signing-key-file="$kubernetes/accounts.pem" --kubelet-preferred-address-types=InternalIP
    await '^ok' kubectl get --raw /readyz
}

start_containerd() {
    cat >"$kubernetes/cni/pods.conflist" <<END
{ "cniVersion": "1.0.0", "name": "pods", "plugins": [{
    "type": "bridge", "bridge": "pods", "isGateway": true,
    "ipam": { "type": "host-local", "dataDir": "$kubernetes/addresses", "ranges": [[{ "subnet": "10.79.2.0/24" }]] }
}] }
END
    cat >"$kubernetes/containerd.toml" <<END
version = 2
root = "$kubernetes/containerd"
state = "/run/containerd"
[grpc]
address = "/run/containerd/containerd.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:1"
restrict_oom_score_adj = true
[plugins."io.containerd.grpc.v1.cri".cni]
bin_dir = "/usr/lib/cni"
conf_dir = "$kubernetes/cni"
END
    start_service containerd --config "$kubernetes/containerd.toml"
    await Server ctr version
}

start_kubelet() {
    cat >"$kubernetes/kubelet.yaml" <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: { anonymous: { enabled: true }, webhook: { enabled: false } }
authorization: { mode: AlwaysAllow }
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: []
clusterDNS: [$host]
clusterDomain: cluster.local
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
failSwapOn: false
# A full disk does not matter to a short check.
evictionHard: { memory.available: 0%, nodefs.available: 0%, nodefs.inodesFree: 0%, imagefs.available: 0%, imagefs.inodesFree: 0% }
imageGCHighThresholdPercent: 100
resolvConf: ""
END
    start_service kubelet --config="$kubernetes/kubelet.yaml" --kubeconfig="$KUBECONFIG" --root-dir="$kubernetes/kubelet" \
        --cert-dir="$kubernetes/certs" --node-ip="$host" --hostname-override=host
}

# make_volume NUMBER: creates a volume of 1 GiB for whichever pod claims it first.
make_volume() {
    mkdir "$kubernetes/volume-$1"
    kubectl apply --filename - <<END
apiVersion: v1
kind: PersistentVolume
metadata: { name: volume-$1 }
spec:
  capacity: { storage: 1Gi }
  accessModes: [ReadWriteOnce]
  local: { path: $kubernetes/volume-$1 }
  nodeAffinity: { required: { nodeSelectorTerms: [{ matchExpressions: [{ key: kubernetes.io/hostname, operator: Exists }] }] } }
END
}
