//! The Filecoin kind against a fake provider and a fake chain.

use std::fs;
use std::time::Duration;

use cairnfs_backends::{ErrorKind, Presence, open, wrap};
use cairnfs_base::runtime::Bridge;
use futures_util::future::try_join_all;
use serde_json::json;

use super::{
    Fake, POLICY, assert_conformance, assert_recovery, await_alarm, block, created, fake, spec,
    wait, write_private,
};
use crate::support::{
    IDENTITY, Proxy, World, all_read, installed, open_with_retries, wait_until, write_files,
};

/// The address of the private key 1. The fake has authorized the key 2 to sign for it.
const WALLET: &str = "0x7E5F4552091A69125d5DfCb7b8C2659029395Bdf";
const DAY: u64 = 2880;
/// The fake chain's epoch.
const NOW: u64 = 1000 * DAY;

struct FakeProvider<'w> {
    world: &'w World,
    fake: Fake,
}

impl<'w> FakeProvider<'w> {
    fn start(world: &'w World) -> Self {
        let client = installed("npm/node_modules/@filoz/synapse-core");
        // Node looks for packages beside a script.
        std::os::unix::fs::symlink(client.join("../.."), world.path("node_modules")).unwrap();
        for script in ["pdp.mjs", "pdp_client.mjs"] {
            fs::copy(fake(script), world.path(script)).unwrap();
        }

        for key in 1..=3 {
            write_private(&world.path(&format!("key{key}")), &format!("0x{key:064x}\n"), 0o600);
        }
        Self { world, fake: Fake::start(world.command("node").arg("pdp.mjs")) }
    }

    /// Returns a URL without a key.
    fn read_url(port: u16, folder: &str) -> String {
        let payee = "ab".repeat(20);
        let server = format!("127.0.0.1:{port}");
        format!(
            "filecoin+http://{server}/{folder}?wallet={WALLET}&payee=0x{payee}&rpc=http://{server}/rpc/v1"
        )
    }

    fn url_with(&self, port: u16, folder: &str, key: &str) -> String {
        format!("{}&public=1&auth=file:{}", Self::read_url(port, folder), self.world.text(key))
    }

    fn url(&self, folder: &str) -> String {
        self.url_with(self.fake.port(), folder, "key2")
    }
}

#[test]
fn makers_client_accepts_the_fake() {
    let world = World::new();
    let provider = FakeProvider::start(&world);
    let said = world.run_ok("node", &["pdp_client.mjs", &provider.fake.port().to_string()]);
    assert_eq!(said, "the client accepts the fake\n");
}

#[test]
fn fake_provider_passes_conformance_on_bad_network() {
    let world = World::new();
    let provider = FakeProvider::start(&world);
    let proxy = Proxy::irregular(provider.fake.port());
    assert_conformance(|folder| {
        open_with_retries(&spec(&provider.url_with(proxy.port(), folder, "key2")))
    });
    assert!(proxy.harmed() > 10, "too few faults injected: {}", proxy.harmed());
}

#[test]
fn public_volume_recovers_without_a_key() {
    let world = World::mountable();
    let provider = FakeProvider::start(&world);
    let url = provider.url("photos");
    let volume = world.volume_on(std::slice::from_ref(&url), POLICY);
    let mount = assert_recovery(&volume, &[&url]);
    assert_eq!(volume.status()["safety"]["public_backends"], json!([]), "it is not withheld");

    mount.umount().ok();
    provider.fake.set(json!({ "nextProvingPeriod": true }));
    let drill = world.folder("drill");
    drill
        .cairn(&["recover", "--from", &FakeProvider::read_url(provider.fake.port(), "photos")])
        .ok();
    all_read(&drill.mount_with(&["--read-only"]).at, 10);
}

#[test]
fn encrypted_volume_recovers() {
    let world = World::mountable();
    let provider = FakeProvider::start(&world);
    let url = provider.url("photos");
    let volume = world.encrypted_volume(std::slice::from_ref(&url), POLICY);
    assert_recovery(&volume, &[&url, "--identity", IDENTITY]).umount().ok();
}

#[test]
fn piece_counts_only_once_it_is_confirmed() {
    let world = World::new();
    let provider = FakeProvider::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let url = provider.url("p");
    let backend = created(&url);
    let stored = block(1, 300_000);
    wait(&bridge, backend.put(&block(0, 1))).unwrap();
    let presence = || wait(&bridge, open(&spec(&url), false).unwrap().presence(&[stored.cid]));

    provider.fake.set(json!({ "rejecting": true }));
    let error = wait(&bridge, backend.put(&stored)).unwrap_err();
    assert!(error.message.contains("the chain rejected"), "{error}");

    provider.fake.set(json!({ "rejecting": false, "mining": false }));
    let timed = wrap::standard(backend, Duration::from_secs(30), &spec(&url).settings());
    std::thread::scope(|scope| {
        let put = scope.spawn(|| wait(&bridge, timed.put(&stored)));
        wait_until("the transaction is sent", || provider.fake.set(json!({}))["waiting"] == 1);
        assert_eq!(presence().unwrap(), [Presence::Absent]);
        assert!(!put.is_finished());
        provider.fake.set(json!({ "mining": true }));
        put.join().unwrap().unwrap();
    });
    assert_eq!(presence().unwrap(), [Presence::Present(300_000)]);

    provider.fake.set(json!({ "live": false }));
    let error = wait(&bridge, timed.probe()).unwrap_err();
    assert!(
        error.kind == ErrorKind::Unavailable && error.message.contains("no longer live"),
        "{error}"
    );
}

#[test]
fn writes_that_queue_behind_a_transaction_do_not_time_out() {
    let world = World::new();
    let provider = FakeProvider::start(&world);
    let url = provider.url("p");
    let timed = wrap::standard(created(&url), Duration::from_secs(1), &spec(&url).settings());
    provider.fake.set(json!({ "confirmationMs": 8000 }));
    let blocks: Vec<_> = (0..8).map(|seed| block(seed, 100)).collect();
    let puts = try_join_all(blocks.iter().map(|block| timed.put(block)));
    let bridge = Bridge::start(2).unwrap();
    wait(&bridge, puts).unwrap();
    let cids: Vec<_> = blocks.iter().map(|block| block.cid).collect();
    assert_eq!(wait(&bridge, created(&url).presence(&cids)).unwrap(), [Presence::Present(100); 8]);
}

#[test]
fn fsync_does_not_wait_for_the_chain_if_other_copies_meet_the_level() {
    let world = World::mountable();
    let provider = FakeProvider::start(&world);
    let urls = [world.backend_url("near"), provider.url("fil")];
    let volume = world.volume_on(&urls, "min=2,target=3,level=QUORUM,on_degraded=fail");
    let mount = volume.mount();
    provider.fake.set(json!({ "mining": false }));
    fs::write(mount.path("file"), "text").unwrap();
    fs::File::open(mount.path("file")).unwrap().sync_all().unwrap();
    assert_eq!(volume.copies_at("fil"), 0);

    provider.fake.set(json!({ "mining": true }));
    volume.cairn(&["sync"]).ok();
    wait_until("the provider has the file", || volume.copies_at("fil") == 1);
}

#[test]
fn concurrent_writes_share_transactions_once_the_provider_knows_the_data_set() {
    let world = World::new();
    let provider = FakeProvider::start(&world);
    provider.fake.set(json!({ "registrationMs": 1500 }));
    let bridge = Bridge::start(2).unwrap();
    let backend = created(&provider.url("p"));
    let transactions = || provider.fake.set(json!({}))["transactions"].as_u64().unwrap();
    let names = (0..16).map(|n| format!("n{n}")).collect::<Vec<_>>();
    let cid = block(1, 1).cid;
    let before = transactions();
    wait(&bridge, try_join_all(names.iter().map(|name| backend.put_name(name, &cid)))).unwrap();
    assert_eq!(wait(&bridge, backend.names("")).unwrap().len(), 16);

    wait(&bridge, try_join_all(names.iter().map(|name| backend.delete_name(name)))).unwrap();
    assert_eq!(wait(&bridge, backend.names("")).unwrap(), []);
    assert!(transactions() - before <= 8, "{} transactions", transactions() - before);
    assert_eq!(provider.fake.set(json!({}))["earlyAdditions"], 0);
}

#[test]
fn long_gather_defers_checkpoints_until_one_is_needed() {
    let world = World::mountable();
    let provider = FakeProvider::start(&world);
    let volume = world.volume(&["near"], "min=2,target=3,level=QUORUM");
    volume.set(&["checkpoint.delta_interval_s=1"]);
    let mount = volume.mount();
    volume
        .cairn(&["backend", "add", &(provider.url("fil") + "&gather=1h")])
        .fails(0, &["$0.0003 per piece"]);
    volume.cairn(&["checkpoint", "--now"]).ok();

    let transactions = || provider.fake.set(json!({}))["transactions"].as_u64().unwrap();
    let sequence = || volume.status()["checkpoint"]["sequence"].as_u64().unwrap();
    let before = transactions();
    for number in 0..4 {
        let last = sequence();
        write_files(&mount.at, number..number + 1);
        wait_until("a periodic checkpoint is written", || sequence() > last);
    }
    assert!(transactions() - before <= 2, "{} transactions", transactions() - before);

    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    fs::remove_dir_all(world.path("near")).unwrap();
    let drill = world.folder("drill");
    drill.cairn(&["recover", "--from", &provider.url("fil")]).ok();
    all_read(&drill.mount_with(&["--read-only"]).at, 4);
}

#[test]
fn recovery_fails_if_the_provider_hides_the_newest_pieces() {
    let world = World::mountable();
    let provider = FakeProvider::start(&world);
    let url = provider.url("photos");
    let volume = world.volume_on(std::slice::from_ref(&url), POLICY);
    let mount = volume.mount();
    write_files(&mount.at, 0..1);
    volume.cairn(&["sync"]).ok();

    let count = provider.fake.set(json!({}))["pieces"].as_array().unwrap().len();
    write_files(&mount.at, 1..2);
    mount.umount().ok();
    provider.fake.set(json!({ "hiddenFrom": count }));
    world.folder("drill").cairn(&["recover", "--from", &url]).fails(6, &["may be missing"]);
}

#[test]
fn alarms_warn_of_funds_proofs_and_the_key() {
    let world = World::mountable();
    let provider = FakeProvider::start(&world);
    let volume = world.volume_on(&[provider.url("fil")], POLICY);
    volume.probe_often();
    let mount = volume.mount();
    write_files(&mount.at, 0..2);
    let soon = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 3 * 86_400 + 3600;
    provider.fake.set(
        json!({ "fundedUntil": NOW + 9 * DAY, "lastProven": NOW - 4 * DAY, "keyExpiry": soon }),
    );
    let funds = await_alarm(&volume, "fil/funds");
    assert!(funds.contains("last for 9 days") && funds.contains("\"cost\""), "{funds}");
    assert!(await_alarm(&volume, "fil/proofs").contains("for 4 days"));
    assert!(await_alarm(&volume, "fil/signing_key").contains("expires in 3 days"));
    assert!(volume.cairn(&["status", "-v"]).ok().stdout.contains("deposit USDFC"));

    provider.fake.set(json!({ "fundedUntil": NOW + 90 * DAY, "endEpoch": NOW + 20 * DAY }));
    wait_until("the funds alarm clears", || volume.alarm("fil/funds").is_none());
    wait_until("the termination is reported", || {
        await_alarm(&volume, "fil/proofs").contains("in 20 days")
    });
}

#[test]
fn silent_server_does_not_use_up_the_time_allowed_for_the_chain() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = FakeProvider::read_url(silent.local_addr().unwrap().port(), "p");
    let Err(error) = open(&spec(&url), true) else { panic!("the backend opened") };
    assert_eq!(error.kind, ErrorKind::Timeout, "{error}");
}

#[test]
fn mistakes_get_a_hint() {
    let world = World::new();
    let provider = FakeProvider::start(&world);
    let test = |url: &str| world.cairn(&["backend", "test", "--make", url]);
    let port = provider.fake.port();
    test(&FakeProvider::read_url(port, "p")).fails(1, &["set auth="]);
    test(&provider.url_with(port, "p", "key3")).fails(1, &["is not authorized", WALLET]);
    write_private(&world.path("words"), "correct-horse", 0o600);
    let run = test(&provider.url_with(port, "p", "words")).fails(1, &["64 hexadecimal digits"]);
    assert!(!run.stderr.contains("horse"), "{run:?}");

    test(&provider.url("p").replace("0xabab", "0xcdcd")).fails(1, &["InvalidSignature"]);
    test(&provider.url("p").replace("/rpc/v1", "/rpc")).fails(1, &["check the path in rpc="]);
    let run = test(&provider.url_with(port, "p", "key1")).ok();
    assert!(run.stderr.contains("the wallet's own key"), "{run:?}");

    // A provider that serves nothing must not look like an empty folder that can be set up again.
    provider.fake.set(json!({ "serving": false }));
    test(&provider.url("p")).fails(1, &["does not serve it"]);
}
