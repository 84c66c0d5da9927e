name: Toolchain
description: Makes g++ 16 and CMake 4.4 the defaults on Ubuntu 24.04. The distribution's g++ 13 stays, for nvcc and the preset gcc13.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        as_root() { if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi; }
        as_root apt-get update -q
        as_root env DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends \
          gnupg python3-venv software-properties-common
        as_root add-apt-repository -y ppa:ubuntu-toolchain-r/test
        as_root apt-get install -y -q --no-install-recommends g++ g++-16
        folder=$RUNNER_TEMP/toolchain
        python3 -m venv "$folder/cmake"
        "$folder/cmake/bin/pip" install -q 'cmake==4.4.*'
        mkdir "$folder/bin"
        ln -s "$folder"/cmake/bin/{cmake,ctest} "$folder/bin"
        for name in cc gcc; do ln -s /usr/bin/gcc-16 "$folder/bin/$name"; done
        for name in c++ g++; do ln -s /usr/bin/g++-16 "$folder/bin/$name"; done
        echo "$folder/bin" >> "$GITHUB_PATH"
