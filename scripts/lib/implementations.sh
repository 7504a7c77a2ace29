# shellcheck shell=bash
# Runs tests/device on other OpenCL implementations, for scripts/test --all. Each test_* function
# takes the pytest command as its arguments.
#
# Ordinary tests and runs never see these implementations: Debian's PoCL and Intel's runtime live in
# private directories inside .venv, and Oclgrind is a wrapper command.

debian="$venv/debian-pocl"
intel="$venv/intel-opencl"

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
    POCL_LLVM_CPU_NAME=$level TEST_DEVICES="for $level" "$@" tests/device || return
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
