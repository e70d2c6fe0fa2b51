#!/usr/bin/env bash
# Installs missing build and test dependencies. `deps.sh build` skips the test dependencies.
#
#   a C++ compiler   RocksDB
#   librocksdb       compiled from source if the system has no suitable version, or ROCKSDB=source
#   libclang         RocksDB bindings (bindgen)
#   make             jemalloc
#   python3 + venv   the end-to-end tests with pika; its headers, to compile Qpid Proton
#   openssl          certificates for the TLS tests
#   haproxy          the load balancer tests
#   slapd            the LDAP tests
#   curl             the commands of the federation guide
#   mosquitto_pub    the MQTT client tests
#   chromium, a font the browser tests of the web console
#   prometheus       the tests of the alert rules and the dashboard
#   cargo-nextest    the test runner
set -euo pipefail
cd "$(dirname "$0")/.."
for_tests=$([ "${1:-test}" = build ] || echo yes)
rocksdb=${ROCKSDB:-system}

if ! command -v cargo >/dev/null; then
  echo "cargo is missing: install Rust 1.100 or later with rustup (https://rustup.rs), then try again" >&2
  exit 1
fi
if ! node -e 'process.exit(parseInt(process.versions.node) < 26 ? 1 : 0)' 2>/dev/null; then
  echo "the web console needs Node.js 26 or later, with npm: install it (https://nodejs.org), then try again" >&2
  exit 1
fi

# The patterns exclude libclang-cpp, which bindgen cannot use.
has_libclang() {
  ldconfig -p 2>/dev/null | grep -q 'libclang[-.0-9]*\.so' ||
    compgen -G '/usr/lib/llvm-*/lib/libclang[-.][0-9s]*' >/dev/null || [ -n "${LIBCLANG_PATH:-}" ]
}
has_venv() { python3 -c 'import ensurepip, venv' 2>/dev/null; }
has_python_headers() { [ -f "$(python3 -c 'import sysconfig; print(sysconfig.get_path("include"))' 2>/dev/null)/Python.h" ]; }

packages=()
command -v "${CXX:-c++}" >/dev/null || packages+=(g++)
has_libclang || packages+=(libclang-dev)
command -v make >/dev/null || packages+=(make)
if [ "$rocksdb" = system ] && command -v apt-get >/dev/null; then packages+=(librocksdb-dev); fi
if [ -n "$for_tests" ]; then
  has_venv || packages+=(python3 python3-venv)
  has_python_headers || packages+=(python3-dev)
  { command -v prometheus && command -v promtool; } >/dev/null || packages+=(prometheus)
  command -v openssl >/dev/null || packages+=(openssl)
  PATH=$PATH:/usr/sbin command -v haproxy >/dev/null || packages+=(haproxy)
  PATH=$PATH:/usr/sbin command -v slapd >/dev/null || packages+=(slapd)
  command -v curl >/dev/null || packages+=(curl)
  command -v mosquitto_pub >/dev/null || packages+=(mosquitto-clients)
  [ -x "${CHROMIUM:-/usr/bin/chromium}" ] || packages+=(chromium fonts-dejavu-core)
fi
scripts/apt-install.sh "${packages[@]}"

if [ -n "$for_tests" ]; then
  if ! cargo nextest --version >/dev/null 2>&1; then
    echo "installing cargo-nextest" >&2
    cargo install --locked --quiet cargo-nextest
  fi
  scripts/python.sh >/dev/null
fi
variables=$(scripts/rocksdb.sh "$rocksdb" || scripts/rocksdb.sh source)
printf '[env]\n%s\n' "$variables" | sed 's/=\(.*\)/ = "\1"/' >.cargo/local.toml
