//! Runs most commands once on one volume, as a script written for release 37b5821 would.

use crate::support::{World, detach};

const SCRIPT: &str = r#"
mkdir -p data data2 disk-b disk-c disk-d
cairn mount data --volume volume \
    --backend "file://$PWD/disk-b/cairn?domain=b" --backend "file://$PWD/disk-c/cairn?domain=c"
echo "measured once, kept for ever" > data/results.txt
cairn info data/results.txt
cairn cid data
cairn status data
cairn export data/results.txt -o results.car --car-version 1
cairn car verify results.car
cairn quota set data --size 10GiB
cairn quota ls data
cairn hooks test --volume volume
cairn events data --since 1h
cairn backend read-only cairn --volume volume
cairn backend read-only cairn --off --volume volume
cairn backend recover cairn --wait --volume volume
cairn heal data --wait
cairn simulate-loss cairn --volume volume
cairn backend set cairn bandwidth=50MiB --volume volume
cairn backend import cairn --dry-run --volume volume
cairn migrate cairn cairn-2 --dry-run --volume volume
cairn backend rebalance --dry-run --volume volume
cairn backend replace cairn "file://$PWD/disk-d/cairn?domain=d" --wait --volume volume
cairn backend list --volume volume
cairn backend export cairn-3 -o cairn-3.car --volume volume
cairn config set replication.grace_s=3600 --volume volume
cairn trim data
cairn snapshot create monday --path data
cat data/.snapshots/monday/results.txt
cairn snapshot restore monday results.txt --to data/results-of-monday.txt
cairn snapshot ls data
cairn snapshot rm monday data
cairn gc data
cairn trash ls data
cairn sync data
cairn pin status data/results.txt
cairn pin ls data --state below_target --limit 10
cairn pin verify data/results.txt --wait
cairn pin replicate data --wait
cairn pin unpin data/results.txt --dry-run
cairn queue ls data
cairn queue pause data
cairn queue resume data
cairn queue cancel data/results.txt
cairn queue retry data
cairn umount data
rm -rf volume
cairn recover --from "file://$PWD/disk-d/cairn?domain=d" --volume volume2
cairn mount data2 --volume volume2
cat data2/results.txt
cairn umount data2
"#;

#[test]
fn released_walkthrough_runs() {
    let world = World::mountable();
    let bin = std::path::Path::new(env!("CARGO_BIN_EXE_cairn")).parent().unwrap();
    let path = format!("{}:{}", bin.display(), std::env::var("PATH").unwrap());
    let output = world.command("bash").args(["-euxc", SCRIPT]).env("PATH", path).output().unwrap();
    if !output.status.success() {
        for mount in ["data", "data2"] {
            detach(&world.path(mount));
        }
    }

    let printed = [output.stdout.as_slice(), &output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&printed));
    assert!(output.stdout.windows(13).any(|text| text == b"measured once"));
}
