# Process 1 of a new set of namespaces: makes a folder the root, prints its id outside, and becomes systemd.
# Usage: boot.sh ROOT HOSTNAME [OUTSIDE:INSIDE ...]    the pairs are folders that are lent read-only
set -eu
root=$1
hostname "$2"
shift 2
read -r pid _ < /proc/self/stat

mount --bind "$root" "$root"
cd "$root"
mount --bind -o ro /usr usr
mount -t tmpfs -o mode=755 none usr/local
mkdir usr/local/bin
for pair; do
    mkdir -p ".${pair#*:}"
    mount --bind -o ro "${pair%%:*}" ".${pair#*:}"
done

# The kernel's settings and devices belong to the host.
mount -t proc none proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro none sys
mount -t cgroup2 none sys/fs/cgroup
mount -t tmpfs -o mode=755 none dev
for device in null zero full random urandom tty; do
    cp -a "/dev/$device" dev/
done
mkdir dev/pts
mount -t devpts -o newinstance,ptmxmode=666 none dev/pts
ln -s pts/ptmx dev/ptmx

pivot_root . mnt
umount --lazy /mnt
mount --make-rshared /
ldconfig -X
echo "$pid"
exec setpriv --bounding-set=-sys_time,-sys_module,-sys_boot,-sys_rawio,-syslog,-audit_control,-audit_read \
    env -i container=other SYSTEMD_UNIT_PATH=/etc/systemd/system SYSTEMD_GENERATOR_PATH=/nowhere \
    /lib/systemd/systemd --unit=multi-user.target
