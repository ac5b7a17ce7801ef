# Process 1 of a new set of namespaces: makes them a host for containers, with its files in the present folder.
# Usage: boot.sh SERVICES CONTROLLER...    runs the script SERVICES, then prints this process's id outside
set -eu
services=$1
shift
read -r pid _ < /proc/self/stat
hostname node

# The kernel's settings belong to the real host, but those of this network.
mount -t tmpfs none /run
mount -t proc none /proc
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
mount -t sysfs -o ro none /sys
mount -t tmpfs none /sys/fs/cgroup
for controller; do
    mkdir "/sys/fs/cgroup/${controller#name=}"
    mount -t cgroup -o "$controller" none "/sys/fs/cgroup/${controller#name=}"
done
mkdir lib log
mount --bind lib /var/lib
mount --bind log /var/log
mount --make-rshared /
ip link set lo up

start() { "$@" > "log/$1.log" 2>&1 & }
await() { timeout 300 sh -c "until $1 > /dev/null 2>&1; do sleep 0.5; done"; }

. "$services"
echo "$pid"
wait
