# shellcheck shell=bash
# Runs the steps of scripts/test, and ends with what failed and what did not run.

# Tests and scripts add a line `WHAT: REASON` for whatever this machine cannot run.
skipped=${target:?}/tmp/skipped
failed=()
mkdir -p "$target/tmp"
rm -f "$skipped"

say() { printf '\n== %s (after %s s)\n' "$*" "$SECONDS"; }

# step NAME COMMAND...: a failure does not stop the later steps.
step() {
    say "$1"
    "${@:2}" || failed+=("$1")
}

# not_run WHAT REASON
not_run() {
    echo "$1: $2" >>"$skipped"
}

# Prints each reason once, with the first few names.
print_not_run() {
    sort -u "$skipped" | awk -F ': ' '
        {
            reason = substr($0, length($1) + 3)
            if (++count[reason] == 1) names[reason] = $1
            else if (count[reason] <= 3) names[reason] = names[reason] ", " $1
        }
        END {
            for (reason in count) {
                more = count[reason] > 3 ? " and " (count[reason] - 3) " more" : ""
                print names[reason] more " NOT run: " reason
            }
        }' | sort
}

# finish SCOPE: exits with 0 only if everything ran and passed. SCOPE says what this mode leaves out.
finish() {
    local name
    say result
    echo "$1"
    for name in "${failed[@]}"; do
        echo "FAILED: $name"
    done

    if [ -s "$skipped" ]; then
        [ ${#failed[@]} -eq 0 ] || echo "A test that could not run counts as failed. $skipped lists them all."
        print_not_run
        exit 1
    fi
    [ ${#failed[@]} -eq 0 ] || exit 1
    echo 'The selected tests all ran and passed.'
}
