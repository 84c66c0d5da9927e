#!/usr/bin/env bash
# Runs a long command with its output in a file, and prints every 10 seconds how far it is and what it does: what ninja,
# ctest, pip and apt-get say of it, and what pytest writes into $PROGRESS_FOLDER (tests/conftest.py). Exit status: the command's.
#
#   scripts/common/progress.sh file command [arguments]
log=$1 at=started begun='' said=-5  # soon a first line
shift
declare -A running=()  # names of ctest's tests, by their numbers
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT

say() {
  local now=$at names file
  printf -v names '%s, ' "${running[@]}"
  [ ${#running[@]} -eq 0 ] || now+="; running ${names%, }"
  echo "   $SECONDS s: $now"
  for file in "$folder"/*; do
    [ ! -s "$file" ] || [ ! -d "/proc/${file##*/}" ] || echo "        $(< "$file")"
  done
  said=$SECONDS
}

PROGRESS_FOLDER=$folder "$@" 2>&1 | tee "$log" | while true; do
  if IFS='' read -r -t 1 part; then
    line=$begun$part begun=''
    line=${line#"${line%%[! ]*}"}  # without its indentation
    if [[ $line =~ ^Start\ +([0-9]+):\ ([^ ]+) ]]; then
      running[${BASH_REMATCH[1]}]=${BASH_REMATCH[2]}
    elif [[ $line =~ ^([0-9]+)/([0-9]+)\ Test\ +#([0-9]+): ]]; then
      at="${BASH_REMATCH[1]} of ${BASH_REMATCH[2]}"
      unset "running[${BASH_REMATCH[3]}]"
    elif [[ $line =~ ^\[([1-9][0-9]*)/([0-9]+)\] ]]; then
      at="${BASH_REMATCH[1]} of ${BASH_REMATCH[2]}"
      [[ $line =~ CMakeFiles/([^/]+)\.dir/ ]] && at+=", last ${BASH_REMATCH[1]}"
    elif [[ $line =~ ^(Get:[0-9]+|Unpacking|Setting up|Collecting|Downloading|Installing collected)\  ]]; then
      at=${line:0:80}
    fi
  elif [ $? -le 128 ]; then  # the end; more than 128: a second without a line
    break
  else
    begun+=$part  # the time may run out in the middle of a line
  fi
  ((SECONDS - said < 10)) || say
done
exit "${PIPESTATUS[0]}"
