# One node of Kubernetes with kubelet, containerd, kube-proxy and CoreDNS, and kvserver as its store.
# The present folder has image.tar.

# The kubelet insists on three settings of the kernel: it is shown files.
for setting in vm/overcommit_memory=1 kernel/panic=10 kernel/panic_on_oops=1; do
    file=$(mktemp -p /run)
    echo "${setting#*=}" > "$file"
    mount --bind "$file" "/proc/sys/${setting%=*}"
done

ip -batch - <<END
link add pods address 02:00:00:00:00:01 up type bridge
address add 10.244.0.1/24 dev pods
link add name uplink type veth peer name nowhere
address add 10.28.0.2/24 dev uplink
link set uplink up
link set nowhere up
route add 10.96.0.0/24 dev uplink
END
echo 1 > /proc/sys/net/ipv4/ip_forward

token=$(openssl rand -hex 16)
echo "$token,admin,1,system:masters" > tokens.csv
openssl genrsa -out accounts.key 2048 2> /dev/null
cat > "$KUBECONFIG" <<END
apiVersion: v1
kind: Config
current-context: test
clusters: [{name: test, cluster: {server: "https://10.28.0.2:6443", certificate-authority: certs/apiserver.crt}}]
users: [{name: test, user: {token: "$token"}}]
contexts: [{name: test, context: {cluster: test, user: test}}]
END
start kvserver --data-dir=store --port=12379
start kube-apiserver --etcd-servers=http://127.0.0.1:12379 --advertise-address=10.28.0.2 --cert-dir=certs \
    --token-auth-file=tokens.csv --service-cluster-ip-range=10.96.0.0/24 --kubelet-preferred-address-types=InternalIP \
    --service-account-issuer=https://kubernetes --service-account-key-file=accounts.key \
    --service-account-signing-key-file=accounts.key --disable-admission-plugins=ServiceAccount
await "kubectl get --raw /readyz"
start kube-controller-manager --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false --flex-volume-plugin-dir=flex
start kube-scheduler --kubeconfig=kubeconfig --secure-port=0 --leader-elect=false

mkdir cni
cat > cni/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "bridge": "pods", "isDefaultGateway": true,
    "hairpinMode": true, "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}
END
cat > containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "docker.io/library/pause:1"
restrict_oom_score_adj = true
disable_apparmor = true
disable_hugetlb_controller = true
cni = {bin_dir = "$CNI_PLUGINS", conf_dir = "$PWD/cni"}
END
start containerd --config=containerd.toml
await "ctr version"
ctr --namespace=k8s.io images import image.tar > log/import.log

touch resolv.conf
cat > kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [10.244.0.1]
clusterDomain: cluster.local
resolvConf: $PWD/resolv.conf
volumePluginDir: $PWD/flex
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
featureGates: {KubeletInUserNamespace: true}
enforceNodeAllocatable: []
evictionHard: {nodefs.available: 0%}
failSwapOn: false
imageGCHighThresholdPercent: 100
makeIPTablesUtilChains: false
oomScoreAdj: 0
END
start kubelet --config=kubelet.yaml --kubeconfig=kubeconfig --node-ip=10.28.0.2
start kube-proxy --kubeconfig=kubeconfig --proxy-mode=nftables --cluster-cidr=10.244.0.0/24 \
    --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0

# Answers, also that a name is unknown, are kept for half a minute: members must cope with old addresses.
cat > Corefile <<END
.:53 {
    bind 10.244.0.1
    kubernetes cluster.local {
        kubeconfig $KUBECONFIG test
        ttl 30
    }
    cache 30
}
END
start coredns
await "kubectl wait node/node --for=condition=Ready"
