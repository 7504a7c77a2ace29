# shellcheck shell=bash
# Setup shared by the scripts in the parent directory: the virtual environment and system packages.
#
# Sourcing this file sets `root` (the checkout) and `venv`, and handles --help. Messages go to
# stderr. Exit code 3 means that a prerequisite is missing; the message says how to install it.
#
# What scripts/run uses of this file must also work on macOS, with bash 3.2 and the BSD tools. That
# bash has no mapfile and no associative arrays, and under `set -u` it cannot expand an empty array.

root=$(CDPATH='' cd -P -- "$(dirname -- "${BASH_SOURCE[0]}")/../.." && pwd)
venv="$root/.venv"
# `select_environment` changes these, and `venv` with them.
python_version='' resolution=''

# The help text is the comment at the top of the calling script.
if [[ ${1:-} == --help || ${1:-} == -h ]]; then
  awk 'NR == 1 { next } !/^#/ { exit } { sub(/^# ?/, ""); print }' "$0"
  exit 0
fi

# These could redirect Python or pip to an environment other than .venv.
unset PYTHONHOME PYTHONPATH PYTHONUSERBASE VIRTUAL_ENV CDPATH
unset PIP_USER PIP_TARGET PIP_PREFIX PIP_ROOT PIP_PYTHON PIP_REQUIRE_VIRTUALENV
# Without cached bytecode, each of the many processes of a run would recompile every module.
unset PYTHONDONTWRITEBYTECODE
# Without a home directory, pip would create a directory named ~ in the current one.
[[ -d ${HOME:-} ]] || export PIP_NO_CACHE_DIR=1

log() {
  printf '%s: %s\n' "${0##*/}" "$*" >&2
}

die() {
  log "$@"
  exit 3
}

# Install Debian packages if running as root. Otherwise print the command to run, and fail.
apt_install() {
  local output apt=(apt-get -qq -o DPkg::Lock::Timeout=300)
  local -x DEBIAN_FRONTEND=noninteractive
  if ! command -v apt-get >/dev/null; then
    log "missing $* (Debian package names): install with this system's package manager"
  elif ((EUID != 0)); then
    log "missing $*: sudo apt-get update && sudo apt-get install -y --no-install-recommends $*"
  else
    log "installing $* with apt-get"
    output=$({ "${apt[@]}" update && "${apt[@]}" install -y --no-install-recommends "$@"; } 2>&1 9>&-) &&
      return
    tail -n 5 <<<"$output" >&2
  fi
  return 1
}

# Download Debian packages and unpack them into directory $1. Does not require root.
apt_unpack() (
  destination=$1 downloads=$(mktemp -d) && shift && cd -- "$downloads" || return 1
  trap 'rm -rf "$downloads"' EXIT
  apt-get -qq download "$@" >/dev/null 2>&1 || return 1
  log "unpacking $* into $destination"
  for package in *.deb; do
    dpkg -x "$package" unpacked || return 1
  done
  rm -rf "$destination" && mv unpacked "$destination"
)

# Print the Debian packages that installing $1 would add to this system.
apt_missing() {
  apt-get install -s --no-install-recommends "$1" 2>/dev/null | awk '$1 == "Inst" { print $2 }'
}

# Succeed if the Python $1 is recent enough, and can import the modules in $2.
is_suitable_python() {
  "$1" -I -c "import $2; assert sys.version_info >= (3, 14)" 2>/dev/null
}

# Print a Python on PATH that can import the modules in $1. The version in .python-version comes first,
# because all extras can be installed there.
find_python() {
  local python
  while IFS= read -r python; do
    is_suitable_python "$python" "$1" || continue
    printf '%s\n' "$python"
    return
  done < <(type -ap "python$(<"$root/.python-version")" python3 python3.15 | grep -vF "$venv/")
  return 1
}

# Use an environment in .venvs instead of .venv. $1 is its version of Python, such as 3.15. If $2 is
# "lowest" or "newest", it gets those versions of the dependencies that pyproject.toml allows, and
# $1 defaults to the lowest or the newest Python among the classifiers there.
select_environment() {
  local supported
  supported=$(grep -oP 'Python :: \K3\.\d+' "$root/pyproject.toml")
  resolution=$2
  case $resolution in
  newest) python_version=${1:-${supported##*$'\n'}} ;;
  *) python_version=${1:-${supported%%$'\n'*}} ;;
  esac
  venv=$root/.venvs/$python_version${resolution:+-$resolution}
}

# Print a Python of the selected version that can import the modules in $1, or fail. If PATH has none,
# conda-forge's is installed into .venvs.
selected_python() {
  local python prefix=$root/.venvs/python-$python_version
  while IFS= read -r python; do
    "$python" -I -c "import $1" 2>/dev/null || continue
    printf '%s\n' "$python"
    return
  done < <(PATH=$PATH:$prefix/bin type -ap "python$python_version" | grep -vF "$venv/")
  conda_install "Python $python_version" "$prefix" "python=$python_version" &&
    printf '%s\n' "$prefix/bin/python"
}

create_venv() {
  local python modules='ensurepip, ssl, sys, venv'
  if [[ -n $python_version ]]; then
    python=$(selected_python "$modules") || die "found no python$python_version that can create a venv"
  elif ! python=$(find_python "$modules"); then
    # Debian and Ubuntu ship ensurepip in a separate package for each Python version.
    python=$(find_python sys) || python=python3
    apt_install "${python##*/}-venv" || exit 3
    python=$(find_python "$modules") || die 'Python 3.14 or newer is required'
  fi
  "$python" -I -m venv --clear "$venv" >&2 || die "$python could not create $venv"
}

# Print a checksum of the inputs of an installation. Only the packaging tables of pyproject.toml
# count, so that editing a lint rule needs no network. The path counts because a venv cannot be moved.
fingerprint() {
  {
    awk '/^\[/ { keep = /^\[(build-system|project|tool\.hatch)/ } keep' "$root/pyproject.toml"
    cat "$root/constraints.txt" - <<<"$root"
  } | cksum
}

is_installed() {
  local stamp="$venv/.installed-$1"
  [[ -r $stamp && -x $venv/bin/python && ! -e $venv/.installing && $(<"$stamp") == "$(fingerprint)" ]]
}

# Lock the file of descriptor $1 until it is closed, or fail after $2 seconds.
lock_descriptor() {
  local python
  if command -v flock >/dev/null; then
    flock --timeout "$2" "$1"
  else
    python=$(find_python sys) || die 'Python 3.14 or newer is required'
    "$python" -I -c "import fcntl, signal; signal.alarm($2); fcntl.flock($1, fcntl.LOCK_EX)"
  fi
}

pip_install() {
  # --no-compile: most modules are never imported, and Python compiles the others on first use.
  "$venv/bin/python" -I -m pip install --quiet --disable-pip-version-check --no-input --no-compile "$@"
}

uv_install() {
  pip_install --constraint "$root/constraints.txt" uv &&
    "$venv/bin/python" -I -m uv pip install --quiet --python "$venv/bin/python" "$@"
}

# Install the project with the extras $1, at the pinned versions unless a resolution is selected.
install_project() {
  local target=(--editable "$root${1:+[$1]}") pins=(--constraint "$root/constraints.txt")
  # Without --upgrade, uv would keep an installed version that is still allowed.
  case $resolution in
  lowest) uv_install --upgrade --resolution lowest-direct "${target[@]}"; return ;;
  newest) uv_install --upgrade --resolution highest "${target[@]}"; return ;;
  esac
  # uv installs the many packages of the tests faster, but it ignores pip's configuration. That may
  # name a mirror or a proxy, or choose a build of PyTorch, which uv then keeps.
  if [[ $1 == test* && ! $("$venv/bin/pip" config list) =~ \.(index-url|no-index|proxy)= ]]; then
    [[ $1 != *integration* ]] || pip_install "${pins[@]}" --no-deps torch || return
    uv_install "${pins[@]}" "${target[@]}" && return
  fi
  pip_install "${pins[@]}" "${target[@]}"
}

# Install the project in editable mode into the virtual environment, unless that is already done.
# $1 is an optional comma-separated list of extras.
ensure_environment() {
  local extras=${1:-} target="$root${1:+[$1]}" status=0 extra
  ! is_installed "$extras" || return 0
  [[ -w $root && -w $root/pyproject.toml ]] || die "cannot write to $root: use your own clone"
  # Serialize concurrent setups. NFS requires a lock file to be open for writing.
  exec 9<>"$root/pyproject.toml"
  lock_descriptor 9 1800 || die "another setup of $venv did not finish within 30 minutes"
  if ! is_installed "$extras"; then
    log "installing $target into $venv"
    # Start over if the environment is missing, broken, moved or too old, or if pip was interrupted.
    if [[ -e $venv/.installing || $("$venv/bin/pip" --version 2>/dev/null) != *"$venv/"* ]] ||
      ! is_suitable_python "$venv/bin/python" sys; then
      create_venv
    fi
    rm -f "$venv/.device-works"
    touch "$venv/.installing"
    install_project "$extras" >"$venv/install.log" 2>&1 || status=$?
    rm "$venv/.installing"
    if ((status != 0)); then
      tail -n 15 "$venv/install.log" >&2
      die "the installation failed; the full output is in $venv/install.log"
    fi
    # This installation also satisfies the base package and each of its extras alone.
    for extra in '' "$extras" ${extras//,/ }; do
      fingerprint >"$venv/.installed-$extra"
    done
  fi
  exec 9>&-
}

probe_device() {
  local result
  if ! result=$("$venv/bin/python" -I -m paramserver_kernels.device); then
    log "no working OpenCL device: ${result##*$'\n'}"
    return 1
  fi
  touch "$venv/.device-works"
}

# Make sure that an OpenCL device works. If that is not possible, fall back to the NumPy engine.
ensure_device() {
  [[ -e $venv/.device-works ]] || probe_device ||
    { [[ $OSTYPE == linux* ]] && apt_install pocl-opencl-icd && probe_device; } && return
  log 'falling back to the NumPy engine, which is slower'
  export POCL_DEVICES=none PARAMSERVER_DEVICE__SELECT=${PARAMSERVER_DEVICE__SELECT:-numpy}
}

# Make Java and ZooKeeper available, or fail. Without root, an installed Java is enough: the jars are
# unpacked into .venv, where tests/harness/zookeeper/jars.py finds them.
ensure_zookeeper() {
  local jar=usr/share/java/zookeeper.jar
  if command -v java >/dev/null; then
    [[ ! -r /$jar && ! -r $venv/zookeeper/$jar ]] || return 0
    ((EUID != 0)) && apt_unpack "$venv/zookeeper" \
      libzookeeper-java libslf4j-java libdropwizard-metrics-java libsnappy-java && return
  fi
  apt_install zookeeper
}

# Install the conda-forge packages $3... into the directory $2, or fail. $1 names them in messages.
conda_install() {
  local conda output
  if ! conda=$(type -P micromamba || type -P mamba || type -P conda); then
    log "missing $1: install micromamba and run this again"
    return 1
  fi
  log "installing $1 into $2"
  rm -rf "$2"
  output=$("$conda" create --yes --quiet --prefix "$2" --override-channels \
    --channel conda-forge "${@:3}" 2>&1) && return
  tail -n 5 <<<"$output" >&2
  rm -rf "$2"
  return 1
}

# Make Kubernetes' control plane, kubectl and Helm available to tests/harness/managers/kubernetes.py.
ensure_kubernetes() {
  [[ -x $venv/kubernetes/bin/kube-apiserver ]] || conda_install Kubernetes "$venv/kubernetes" \
    kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4 etcd
}

# Make the S3 server MinIO available, or fail. Debian has no package, so conda-forge's is installed
# into .venv, where tests/harness/minio.py finds it.
ensure_minio() {
  [[ -x $venv/minio/bin/minio ]] || command -v minio >/dev/null ||
    conda_install MinIO "$venv/minio" minio-server
}

# Make promtool available, or fail. Installing Debian's package would start a Prometheus server, so
# it is only unpacked into .venv, where tests/integration/test_alerts.py finds it.
ensure_promtool() {
  [[ ! -x $venv/prometheus/usr/bin/promtool ]] && ! command -v promtool >/dev/null || return 0
  apt_unpack "$venv/prometheus" prometheus ||
    { apt-get -qq update >/dev/null 2>&1 && apt_unpack "$venv/prometheus" prometheus; }
}

# Make a Redis server available, or fail. Like promtool, it is only unpacked into .venv, where
# scripts/benchmarks/harness/redis_server.py finds it.
ensure_redis() {
  local packages=(redis-server redis-tools libatomic1 libjemalloc2 liblzf1)
  [[ ! -x $venv/redis/usr/bin/redis-server ]] && ! command -v redis-server >/dev/null || return 0
  apt_unpack "$venv/redis" "${packages[@]}" ||
    { apt-get -qq update >/dev/null 2>&1 && apt_unpack "$venv/redis" "${packages[@]}"; }
}

# Install MXNet into .venvs/mxnet, where scripts/benchmarks/suites/wire.py finds it, or fail. Its last
# release needs a NumPy below 1.24, which has no wheels for a Python above 3.11.
ensure_mxnet() {
  local venv=$root/.venvs/mxnet python_version=3.11 python output
  [[ ! -e $venv/.installed || ! -x $venv/bin/python ]] || return 0
  python=$(selected_python 'ensurepip, ssl, venv') || return 1
  log "installing MXNet into $venv"
  output=$({ "$python" -I -m venv --clear "$venv" &&
    pip_install --only-binary :all: mxnet==1.9.1 numpy==1.23.5 &&
    "$venv/bin/python" -I -c 'import mxnet'; } 2>&1) && touch "$venv/.installed" && return
  tail -n 5 <<<"$output" >&2
  return 1
}

# Make the compilers for GPUs available to tests/harness/gpu_compilers, or fail. Installing Intel's
# would register an OpenCL driver for the whole system, so it is only unpacked into .venv, with the
# libraries that this system lacks. NVIDIA's ptxas is not free software, and is used if it is on PATH.
ensure_gpu_compilers() {
  local packages
  { command -v clang-19 >/dev/null && [[ -r /usr/lib/clc/amdgcn--amdhsa.bc ]]; } ||
    apt_install clang-19 libclc-19 || return 1
  [[ ! -x $venv/ocloc/usr/bin/ocloc ]] && ! command -v ocloc >/dev/null || return 0
  apt-cache show intel-opencl-icd >/dev/null 2>&1 || apt-get -qq update >/dev/null 2>&1
  mapfile -t packages < <(apt_missing intel-opencl-icd)
  ((${#packages[@]} > 0)) && apt_unpack "$venv/ocloc" "${packages[@]}"
}

# Install Slurm and MUNGE, or fail. The tests start their own daemons, so the services of the packages
# that this installs are stopped and disabled.
ensure_slurm() {
  local daemon missing=()
  for daemon in slurmctld slurmd munged; do
    PATH=$PATH:/usr/sbin command -v "$daemon" >/dev/null || missing+=("${daemon/munged/munge}")
  done
  ((${#missing[@]} > 0)) || return 0
  apt_install "${missing[@]}" slurm-client || return 1
  for daemon in "${missing[@]}"; do
    systemctl disable --now "$daemon" || PATH=$PATH:/usr/sbin service "$daemon" stop || true
  done >/dev/null 2>&1
}

# Make OpenSSH available, or fail. Installing the server would open port 22 of this machine, so it is
# only unpacked into .venv, where tests/harness/managers/ssh.py finds it.
ensure_openssh() {
  local packages
  command -v ssh >/dev/null || apt_install openssh-client || return 1
  [[ ! -x $venv/openssh/usr/sbin/sshd && ! -x /usr/sbin/sshd ]] || return 0
  apt-get -qq update >/dev/null 2>&1 || true
  mapfile -t packages < <(apt_missing openssh-server)
  ((${#packages[@]} > 0)) && apt_unpack "$venv/openssh" "${packages[@]}"
}

# Install the system packages that the cluster manager $1 and its sandbox need, or fail.
ensure_manager() {
  PATH=$PATH:/usr/sbin command -v ip >/dev/null || apt_install iproute2 || return 1
  case $1 in
  spark) command -v java >/dev/null || apt_install default-jre-headless ;;
  slurm) ensure_slurm ;;
  ssh*) ensure_openssh && { PATH=$PATH:/usr/sbin command -v nft >/dev/null || apt_install nftables; } ;;
  esac
}

# Install what shapes the links of `scripts/bench lan slowlink`, or fail. wirefilter stands in for
# netem, which some kernels lack.
ensure_shaping() {
  PATH=$PATH:/usr/sbin command -v tc >/dev/null || apt_install iproute2 || return 1
  command -v wirefilter >/dev/null || apt_install vde-wirefilter
}

# Replace the shell with `python -m` of a module in the checkout that is not part of the package.
exec_module() {
  # PYTHONSAFEPATH keeps the current directory off sys.path, also in child processes.
  PYTHONPATH=$root PYTHONSAFEPATH=1 exec "$venv/bin/python" -m "$@"
}
