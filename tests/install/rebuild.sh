#!/usr/bin/env bash
# Checks which commits make scripts/build.rs recompile a crate, and which commit the binary names.
set -euo pipefail
source=$(realpath "$(dirname "$0")/../..")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
unset CARGO_TARGET_DIR CAIRN_COMMIT

commit() {
    git add Cargo.* build.rs src
    git -c user.name=test -c user.email=test@example.org -c commit.gpgsign=false commit -qm change
}

# expect Compiling|Fresh REVISION
expect() {
    local named
    named=$(cargo run --offline --verbose --profile "$profile" 2>log)
    if ! grep -q "$1 sample" log || [ "$named" != "$(git rev-parse --short=8 "$2")" ]; then
        echo "$profile, line ${BASH_LINENO[0]}: expected $1 and the commit $2, found $named and:" >&2
        cat log >&2
        exit 1
    fi
}

git init -q .
mkdir -p src/docs
cp "$source/scripts/build.rs" .
printf '[package]\nname = "sample"\nedition = "2024"\n' >Cargo.toml
echo 'fn main() { println!(env!("CAIRN_COMMIT")) }' >src/main.rs
touch src/docs/page.md src/tests.rs
cargo generate-lockfile -q --offline
commit

for profile in dev release; do
    expect Compiling HEAD

    echo text | tee -a src/docs/page.md src/tests.rs >"src/docs/$profile.md"
    commit
    expect Fresh HEAD~

    echo '// code' >>src/main.rs
    commit
    expect Compiling HEAD
done

echo '// built before its commit' >>src/main.rs
expect Compiling HEAD
commit
expect Compiling HEAD
echo 'only changes of code recompile'
