#!/usr/bin/env bash
# Tries Tersum's RDMA path on Soft-RoCE, between two virtual machines with Debian's kernel (x86-64).
# It installs QEMU, and needs no RDMA hardware and no KVM. tests/soft_roce/guest.sh has the checks.
# The last line counts: "N passed, N failed". Exit status 0 only if nothing failed.
set -euo pipefail
cd "$(dirname "$0")/.."
scripts/setup.sh rdma
scripts/test.sh --build release
work=$PWD/build/soft-roce python=${TERSUM_TORCH_PYTHON:-$PWD/build/torch/bin/python}
mkdir -p "$work"

if [ ! -d "$work/kernel" ]; then
  package=$(apt-cache depends linux-image-amd64 | awk '/Depends: linux-image/ { print $2; exit }')
  [ -n "$package" ] || { echo "test_soft_roce.sh: it needs Debian's linux-image-amd64" >&2 && exit 1; }
  (cd "$work" && apt-get download -q "$package" && dpkg-deb -x "$package"_*.deb unpacked && rm ./*.deb)
  [ -d "$work/unpacked/lib" ] || ln -s usr/lib "$work/unpacked/lib"
  mv "$work/unpacked" "$work/kernel"
fi
version=$(basename "$work"/kernel/lib/modules/*)
depmod -b "$work/kernel" "$version"

# The initial file system loads the drivers, and goes on in this machine's files, read-only.
rm -rf "$work/initrd" "$work/out"
mkdir -p "$work"/initrd/{bin,host,modules} "$work/out"
cp "$(command -v busybox)" "$work/initrd/bin"
modprobe -d "$work/kernel" -S "$version" --show-depends -a \
  virtio_pci virtio_net 9pnet_virtio 9p crc32_generic rdma_rxe |
  awk '$1 == "insmod" && !seen[$2]++ { print $2 }' > "$work/modules"
xargs cp -t "$work/initrd/modules" < "$work/modules"
cat > "$work/initrd/init" <<INIT
#!/bin/busybox sh
/bin/busybox --install -s /bin
for module in $(xargs -n 1 basename < "$work/modules" | xargs); do insmod /modules/\$module; done
mount -t 9p -o trans=virtio,ro,cache=loose,msize=512000 host /host
mount -t 9p -o trans=virtio out "/host$work/out"
chroot /host bash "$PWD/tests/soft_roce/guest.sh" "\$rank" "$PWD/build/release" "$work/out" "$python"
poweroff -f
INIT
chmod +x "$work/initrd/init"
(cd "$work/initrd" && find . | busybox cpio -o -H newc > ../initrd.cpio 2> /dev/null)

cable=$(mktemp -d)
trap 'rm -rf "$cable"' EXIT
for rank in 0 1; do
  ends=local.type=unix,local.path=$cable/$rank,remote.type=unix,remote.path=$cable/$((1 - rank))
  timeout 2400 qemu-system-x86_64 -cpu Nehalem -m 1536 -display none -no-reboot \
    -serial "file:$work/out/console-$rank.log" -kernel "$work/kernel/boot/vmlinuz-$version" \
    -initrd "$work/initrd.cpio" -append "console=ttyS0 quiet panic=-1 rank=$rank" \
    -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
    -virtfs "local,path=$work/out,mount_tag=out,security_model=none" \
    -netdev "dgram,id=cable,$ends" -device "virtio-net-pci,netdev=cable,mac=52:54:00:00:00:1$rank" \
    -netdev hubport,id=none,hubid=0 -device "virtio-net-pci,netdev=none,mac=52:54:00:00:00:2$rank" &
done
wait

for rank in 0 1; do
  [ -f "$work/out/done-$rank" ] || echo "FAILED machine $rank has not finished" >> "$work/out/results-$rank"
done
cat "$work"/out/results-* | awk -v logs="$work/out" '{ print; count[$1]++ } END {
  print "The logs are in " logs; print count["passed"] + 0 " passed, " count["FAILED"] + 0 " failed"
  exit count["FAILED"] > 0 }'
