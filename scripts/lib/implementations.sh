# shellcheck shell=bash
# Runs tests/device on other OpenCL implementations, for scripts/test --all. Each test_* function
# takes the pytest command as its arguments.
#
# Ordinary tests and runs never see these implementations: Debian's PoCL, Intel's runtime and Mesa
# live in private directories inside .venv, and Oclgrind is a wrapper command.

debian="$venv/debian-pocl"
intel="$venv/intel-opencl"
mesa="$venv/mesa"

# Test pip's PoCL compiling for each x86-64 microarchitecture level below that of this CPU.
test_older_cpus() {
  local levels level
  levels=$("$venv/bin/python" -c '
from paramserver_kernels.device.target_cpu import ISA_LEVELS, host_isa_level
names = list(ISA_LEVELS)
print(*names[: names.index(host_isa_level())] if host_isa_level() else "")') || return
  [[ -n $levels ]] || skip_stage 'older CPUs: PoCL has no target below this CPU'
  for level in $levels; do
    log "compiling for $level"
    POCL_LLVM_CPU_NAME=$level TEST_DEVICES=PoCL "$@" tests/device || return
  done
}

# Unpack Debian's PoCL and its missing dependencies (70 MB download, 380 MB on disk).
ensure_debian_pocl() {
  local library packages
  [[ ! -r $debian/vendors/pocl.icd ]] || return 0
  mapfile -t packages < <(apt_missing pocl-opencl-icd)
  ((${#packages[@]} > 0)) && apt_unpack "$debian" "${packages[@]}" || return 1
  library=$(find "$debian/usr/lib" -name 'libpocl.so.*' ! -type l | head -n 1)
  [[ -n $library ]] && mkdir -p "$debian/vendors" && echo "$library" >"$debian/vendors/pocl.icd"
}

test_debian_pocl() {
  local library
  # A PoCL that is installed system-wide was already covered by the main test run.
  [[ ! -e /etc/OpenCL/vendors/pocl.icd ]] || return 0
  ensure_debian_pocl || { skip_stage "Debian's PoCL: cannot download pocl-opencl-icd" && return; }
  library=$(<"$debian/vendors/pocl.icd")
  local -x OCL_ICD_VENDORS="$debian/vendors" LD_LIBRARY_PATH="${library%/*}"
  for library in "$debian"/usr/lib/llvm-*/lib; do
    LD_LIBRARY_PATH+=":$library"
  done
  TEST_DEVICES=debian "$@" tests/device
}

# Install Intel's CPU runtime (280 MB download, 800 MB on disk).
ensure_intel() {
  [[ ! -r $intel/vendors/intel.icd ]] || return 0
  [[ $HOSTTYPE == x86_64 ]] || return 1
  log "installing Intel's OpenCL runtime into $intel"
  rm -rf "$intel"
  # --prefix, because --target omits the shared libraries in lib/.
  "$venv/bin/python" -I -m pip install --quiet --disable-pip-version-check --no-input \
    --ignore-installed --prefix "$intel" intel-opencl-rt intel-cmplr-lib-rt >&2 || return 1
  # The ICD file in the package holds a path from its build machine, so write a correct one.
  mkdir -p "$intel/vendors" && echo "$intel/lib/libintelocl.so" >"$intel/vendors/intel.icd"
}

test_intel() {
  ensure_intel || { skip_stage "Intel's runtime: cannot install intel-opencl-rt (x86-64 only)" && return; }
  local -x OCL_ICD_VENDORS="$intel/vendors" POCL_DEVICES=none
  # If the runtime exposed no device, the tests would silently pass on NumPy alone.
  "$venv/bin/python" -c '
from paramserver_kernels.device.discovery import devices
assert [info.platform for info in devices()] == ["Intel(R) OpenCL"], devices()' || return
  "$@" tests/device
}

# Unpack Debian 13's Mesa with all its dependencies (110 MB download). Debian 12 has only the
# first release of rusticl. apt gets a private state, so that this system's lists stay as they are.
ensure_mesa() (
  [[ ! -r $mesa/etc/OpenCL/vendors/rusticl.icd ]] || return 0
  # shellcheck disable=SC2016 # apt expands this
  mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' 2>/dev/null | head -n 1)
  [[ -n $mirror ]] && state=$(mktemp -d) || return 1
  trap 'rm -rf "$state"' EXIT
  mkdir -p "$state"/{etc/apt/preferences.d,var/lib/apt/lists/partial,var/cache/apt}
  echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror trixie main" \
    >"$state/etc/apt/sources.list"
  printf 'Dir "%s"; Dir::State::status "/dev/null"; Dir::Etc::parts "/etc/apt/apt.conf.d";\n' \
    "$state" >"$state/apt.conf"
  export APT_CONFIG=$state/apt.conf
  apt-get -qq update >/dev/null 2>&1 && mapfile -t packages < <(apt_missing mesa-opencl-icd) &&
    apt_unpack "$mesa" "${packages[@]}"
)

# Run a command for which Mesa's files cover /usr, where the driver looks for them. Only that command
# sees the mount.
with_mesa() {
  # shellcheck disable=SC2016 # the inner shell expands these
  unshare --map-root-user --mount \
    sh -c 'mount -t overlay mesa -o "lowerdir=$0/usr:/usr" /usr && exec "$@"' "$mesa" "$@"
}

# Mesa's rusticl compiles with the toolchain that it uses for real GPUs. Its software device, llvmpipe,
# poses as a GPU here, and so gets the kernels for GPUs.
test_mesa() {
  ensure_mesa || { skip_stage "Mesa: cannot download Debian's mesa-opencl-icd" && return; }
  with_mesa true || { skip_stage 'Mesa: cannot use it in a mount namespace' && return; }
  local -x OCL_ICD_VENDORS="$mesa/etc/OpenCL/vendors/rusticl.icd" POCL_DEVICES=none
  local -x RUSTICL_ENABLE=llvmpipe RUSTICL_DEVICE_TYPE=gpu TEST_DEVICES=rusticl
  # This test fills the device's memory, which here is all of the host's, with buffers of a tenth of it.
  # llvmpipe allows at most 2 GiB per buffer.
  with_mesa "$@" --deselect tests/device/test_failures.py::test_memory_is_not_overcommitted tests/device
}

# Oclgrind simulates a device and reports out-of-bounds accesses and data races;
# tests/device/conftest.py turns each report into a failure. The second run covers the AVX-512 tiles.
test_oclgrind() {
  command -v oclgrind >/dev/null || apt_install oclgrind || { skip_stage 'Oclgrind: not installed' && return; }
  # pyopencl would otherwise reuse programs that it built with other options.
  local -x PYOPENCL_NO_CACHE=1
  local oclgrind=(oclgrind --data-races --compute-units 4) light=(-m 'not heavy and not integration')
  "${oclgrind[@]}" "$@" "${light[@]}" tests/device || return
  "${oclgrind[@]}" --build-options -D__AVX512F__ "$@" "${light[@]}" -k 'not GPUs' \
    tests/device/test_matmul.py tests/device/test_engine.py tests/device/test_convolution.py
}
