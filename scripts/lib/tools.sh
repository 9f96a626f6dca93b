# shellcheck shell=bash
# The packages and tools of the gate and the soak. Source scripts/lib/environment.sh first.
#
# A function such as `gate_tools` puts tools on the PATH, and plans the installation of those that
# are missing. Only `install_planned` changes the machine.

: "${target:?}"
# The descriptions of the planned installations, and their quoted commands.
planned=()
planned_commands=()
# The servers that cannot be installed, because micromamba is missing.
unavailable=()

packages=(
    acl age apache2-bin attr bindfs chromium chromium-driver curl dbus-bin dbus-daemon dbus-tests dpkg-dev
    etcd-client etcd-server exfat-fuse exfatprogs faketime fio fuse3 gcc git iproute2 libc6-dev mergerfs
    openssh-client openssh-server openssl php-cli php-sabre-dav postgresql proftpd-core proftpd-mod-crypto
    python3 python3-aiosmtpd python3-venv rclone restic rsync shellcheck sqlite3 strace stress-ng stunnel4
    sudo systemd unzip util-linux util-linux-extra valgrind zip zstd
)
# Chromium runs axe-core's accessibility rules on the dashboard. The fake Filecoin provider is built on
# synapse-core and viem.
npm_packages=(azurite@3.35.0 ipfs-car@3.1.0 axe-core@4.14.1 @filoz/synapse-core@0.5.2 viem@2.58.13
    eslint@9.39.5 @eslint/js@9.39.5 globals@16.5.0)
python_packages=(cryptography==51.0.1 duckdb==2.0.0 mypy==2.5.0 pandas==3.1.2 polars==2.2.0 pyarrow==21.0.0
    ruff==0.17.8 schemathesis==4.32.5 tuspy==1.1.0)

as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else sudo "$@"; fi
}

# plan WHAT COMMAND...
plan() {
    local known
    for known in "${planned[@]}"; do
        [ "$known" != "$1" ] || return 0
    done
    planned+=("$1")
    planned_commands+=("$(printf '%q ' "${@:2}")")
}

# install_planned [--yes]: lists the plan, asks, and carries it out. A failure does not stop the
# other installations.
install_planned() {
    local answer='' index status=0
    if [ ${#unavailable[@]} -gt 0 ]; then
        echo "warning: micromamba is missing, so the tests that need these cannot run: ${unavailable[*]}" >&2
        echo "hint: put conda-forge's micromamba on the PATH, and run this again" >&2
    fi
    [ ${#planned[@]} -gt 0 ] || return 0
    echo 'This will install:' >&2
    printf '  - %s\n' "${planned[@]}" >&2
    echo "System packages come from apt, with their dependencies. No service is started or enabled." >&2
    echo "All else goes into $target; its installers also keep their download caches." >&2

    if [ "${1:-}" != --yes ] && [ "${CI:-}" != true ]; then
        printf 'Continue? [y/N] ' >&2
        read -r answer || echo >&2
        if [[ ! ${answer,,} =~ ^y(es)?$ ]]; then
            echo 'Nothing was changed.' >&2
            return 1
        fi
    fi

    for index in "${!planned[@]}"; do
        echo "installing ${planned[index]}" >&2
        if ! eval "${planned_commands[index]}"; then
            echo "cannot install ${planned[index]}" >&2
            status=1
        fi
    done
    planned=()
    planned_commands=()
    return "$status"
}

# apt_get ARGUMENTS...: removes no package, and starts, restarts and enables no service.
apt_get() {
    as_root env DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 apt-get -y -qq -o APT::Get::Remove=false \
        -o "DPkg::Path=$PWD/scripts/lib/no-services:/usr/sbin:/usr/bin:/sbin:/bin" "$@"
}

# One at a time if need be, so that a package that this release lacks costs only its own suites.
apt_install() {
    local package status=0
    retry apt_get update || return 1
    retry apt_get install "$@" >/dev/null && return 0
    for package in "$@"; do
        apt_get install "$package" >/dev/null || status=1
    done
    return "$status"
}

# system_packages NAME...
system_packages() {
    local package absent=()
    for package in "$@"; do
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || absent+=("$package")
    done
    [ ${#absent[@]} -eq 0 ] || plan "the system packages ${absent[*]}" apt_install "${absent[@]}"
}

# go_build DIRECTORY NAME MODULE@VERSION PACKAGE. It builds through a module that requires the
# tool, because `go install` asks for a list of versions that not every proxy serves.
go_build() (
    mkdir -p "$1/module" && cd "$1/module" &&
        { [ -e go.mod ] || go mod init tool; } &&
        go mod edit -require="$3" &&
        retry go build -mod=mod -o "$2" "$4" &&
        mv "$2" "$1/"
)

# go_tool NAME MODULE VERSION [PACKAGE IN THE MODULE]: puts it first on the PATH.
go_tool() {
    local directory=$target/tools/$1-$3
    PATH=$directory:$PATH
    [ ! -x "$directory/$1" ] || return 0
    command -v go >/dev/null || system_packages golang-go
    plan "$1 $3, compiled with Go" go_build "$directory" "$1" "$2@$3" "$2${4:+/$4}"
}

# cargo_tool NAME VERSION [ARGUMENTS]. Unoptimised, which halves the build time.
cargo_tool() {
    local root=$target/tools/$1-$2
    ! command -v "$1" >/dev/null || return 0
    PATH=$root/bin:$PATH
    [ -x "$root/bin/$1" ] || plan "$1 $2, compiled with cargo" retry cargo install -q --locked --debug --root "$root" "${@:3}" "$1@$2"
}

# conda_tool NAME VERSION: conda-forge's build where micromamba is installed, else from crates.io.
conda_tool() {
    local root=$target/tools/$1-$2
    if ! command -v "$1" >/dev/null && [ ! -x "$root/bin/$1" ] && command -v micromamba >/dev/null; then
        PATH=$root/bin:$PATH
        plan "$1 $2 from conda-forge" conda_install "$root" "$1=$2"
    else
        cargo_tool "$1" "$2"
    fi
}

# conda_server NAME PACKAGE=VERSION: a program that only conda-forge has in this version. Its
# environment, $target/tools/NAME, is not put on the PATH, where it would hide other versions.
conda_server() {
    local root=$target/tools/$1
    [ "$(cat "$root/installed" 2>/dev/null)" = "$2" ] && return 0
    if command -v micromamba >/dev/null; then
        plan "$2 from conda-forge" conda_install "$root" "$2"
    else
        unavailable+=("$1")
    fi
}

conda_install() {
    rm -rf "$1" &&
        retry micromamba create -q -y -p "$1" -c conda-forge "$2" >&2 && echo "$2" >"$1/installed"
}

pip_install() {
    python3 -m venv "$1" && retry "$1/bin/python" -m pip -q install "${python_packages[@]}" &&
        echo "${python_packages[*]}" >"$1/installed"
}

python_tools() {
    local venv=${CAIRN_VENV:-$(realpath -m "$target")/venv}
    [ "$(cat "$venv/installed" 2>/dev/null)" = "${python_packages[*]}" ] ||
        plan "the Python packages ${python_packages[*]}" pip_install "$venv"
}

npm_install() {
    retry npm install --silent --no-fund --no-audit --prefix "$target/npm" "${npm_packages[@]}" &&
        echo "${npm_packages[*]}" >"$target/npm/installed"
}

# The counterparts of conda-forge's MinIO and Kubo, for the soak and for machines without micromamba.
compiled_s3_and_kubo() {
    go_tool versitygw github.com/versity/versitygw v1.8.0 cmd/versitygw
    go_tool ipfs github.com/ipfs/kubo v0.41.0 cmd/ipfs
}

# The servers that neither Debian nor conda-forge has. Only the soak compiles them.
compiled_servers() {
    compiled_s3_and_kubo
    go_tool ipfs-cluster-service github.com/ipfs-cluster/ipfs-cluster v1.1.6 cmd/ipfs-cluster-service
    go_tool fake-gcs-server github.com/fsouza/fake-gcs-server v1.56.1
    cargo_tool s3s-fs 0.14.1 --features binary
}

# The servers that only the soak uses.
long_run_servers() {
    compiled_servers
    conda_server seaweedfs seaweedfs=4.18
    [ -e /usr/lib/nginx/modules/ngx_http_dav_ext_module.so ] ||
        system_packages nginx-light libnginx-mod-http-dav-ext
}

link_s3_and_kubo() {
    mkdir -p "$target/tools/bin" && ln -sf ../minio/bin/minio ../old-kubo/bin/ipfs "$target/tools/bin/"
}

gate_tools() {
    system_packages "${packages[@]}"
    command -v npm >/dev/null || system_packages npm

    conda_tool cargo-nextest 0.9.132
    conda_server rclone rclone=1.73.3
    conda_server minio minio-server=2025.01.20.14.49.07
    conda_server garage garage=2.2.0
    conda_server old-kubo kubo=0.40
    conda_server etcd etcd=3.4.16
    if command -v micromamba >/dev/null || [ -x "$target/tools/bin/minio" ]; then
        [ -L "$target/tools/bin/minio" ] || plan 'links to MinIO and Kubo' link_s3_and_kubo
        PATH=$target/tools/bin:$PATH
    else
        compiled_s3_and_kubo
    fi

    cargo_tool pjdfstest 0.2.2
    cargo_tool fsx 0.3.2
    [ "$(cat "$target/npm/installed" 2>/dev/null)" = "${npm_packages[*]}" ] ||
        plan "the npm packages ${npm_packages[*]}" npm_install
    PATH=$target/npm/node_modules/.bin:$PATH
    python_tools
}
