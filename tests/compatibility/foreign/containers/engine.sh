# A Docker engine with the compose plugin. It reaches no registry and no package index.
mkdir -p tools .docker/cli-plugins
for name in iptables ip6tables; do
    ln -s "$(command -v xtables-legacy-multi)" "tools/$name"
done
ln -s "$(command -v docker-compose)" .docker/cli-plugins/
PATH=$PWD/tools:$PATH
echo '{"deprecated-key-path": "/run/docker-key.json"}' > daemon.json
echo 'disabled_plugins = ["cri", "opt"]' > containerd.toml
start containerd --config=containerd.toml
await "ctr version"
start dockerd --config-file=daemon.json --containerd=/run/containerd/containerd.sock --oom-score-adjust=0
await "docker info"
