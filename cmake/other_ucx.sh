#!/bin/sh
# Prints the prefix of a UCX that is not Debian's or Ubuntu's: HPC-X's, or one in the loader's path. Else nothing.
{
  printf '%s\n' "${HPCX_UCX_DIR:+$HPCX_UCX_DIR/lib}" /opt/hpcx/ucx/lib
  echo "${LD_LIBRARY_PATH:-}" | tr : '\n'
  PATH=$PATH:/sbin ldconfig -p 2> /dev/null | sed -n 's|.*libucp\.so\.0 .*=> \(.*\)/.*|\1|p'
} | while read -r folder; do
  case $folder in "" | /lib/*-linux-gnu* | /usr/lib/*-linux-gnu*) continue ;; esac
  if [ -e "$folder/libucp.so.0" ]; then
    dirname "$(readlink -f "$folder")"
    break
  fi
done
