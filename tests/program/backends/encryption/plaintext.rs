//! Plaintext goes to a backend only where the owner has chosen that.

use std::fs;

use cairnfs::{CreateOptions, Volume as LibraryVolume};
use reqwest::Method;
use serde_json::{Value, json};

use crate::http::dashboard::Browser;
use crate::support::{
    HttpMount, KuboDaemon, Mount, Run, Volume, World, installed, token, wait_until,
};

const POLICY: &str = "min=1,target=2";
const WAYS_OUT: [&str; 2] = ["cairn backend set node public=1", "cairn backend replace node URL"];

/// Returns the blocks and the pins of a node.
fn holdings(kubo: &KuboDaemon<'_>) -> Vec<String> {
    let listed = kubo.ipfs(&["refs", "local"]).ok().stdout + &kubo.ipfs(&["pin", "ls"]).ok().stdout;
    let mut lines: Vec<String> = listed.lines().map(str::to_owned).collect();
    lines.sort_unstable();
    lines
}

fn node_url(kubo: &KuboDaemon<'_>) -> String {
    format!("{}?id=node&domain=node", kubo.url("v"))
}

fn public_alarm(volume: &Volume<'_>) -> Option<Value> {
    let status = volume.status();
    let alarms = status["alarms"].as_array().unwrap();
    alarms.iter().find(|alarm| alarm["subject"] == "public:node").cloned()
}

fn wait_for_ok(volume: &Volume<'_>) {
    wait_until("the state is ok", || volume.cairn(&["status", "--check"]).code == 0);
}

/// Asserts that each way of adding `url` to `volume`, which has the backend `b`, is refused with a
/// message that names `setting`.
fn assert_refused_everywhere(volume: &Volume<'_>, url: &str, setting: &str) {
    let world = volume.world;
    let settings = || fs::read_to_string(volume.dir.join("cairn.toml")).unwrap();
    let before = settings();
    world.make_dir("mnt");
    fs::write(world.make_dir("folder").join("file"), "private").unwrap();
    for words in [
        &["mount", &world.text("mnt"), "--backend", url][..],
        &["adopt", &world.text("folder"), "--yes", "--merge", "--backend", url],
        &["backend", "add", url],
        &["backend", "replace", "b", url],
    ] {
        volume.cairn(words).fails(2, &[setting]);
    }
    assert_eq!(settings(), before);

    let site = HttpMount::new(volume);
    let admin = token(volume, "ann", "admin");
    let body = json!({ "url": url }).to_string();
    let refused = site.by(&admin, Method::POST, "/api/replication/backends", &body);
    assert!(refused.status == 400 && refused.body.contains(setting), "{}", refused.body);

    let (kind, _) = url.split_once(':').unwrap();
    let place = url.replace('&', "%26");
    let browser = Browser { site: &site, cookie: site.sign_in(&admin) };
    let page = browser.post("/add-backend", &format!("do=add&kind={kind}&place={place}")).body;
    assert!(page.contains(setting), "{page}");
    assert_eq!(volume.status()["safety"]["backends"].as_array().unwrap().len(), 1);
}

#[test]
fn new_publishing_backend_is_refused_on_every_way_in() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let before = holdings(&kubo);
    let url = node_url(&kubo);

    for url in [url.clone(), format!("{url}&encrypt=0"), format!("{url}&public=0")] {
        world
            .folder("new")
            .cairn(&["init", "--backend", &url])
            .fails(2, &["encrypt=1", "public=1"]);
    }
    let options = CreateOptions::new(vec![url.clone()]);
    let refusal = LibraryVolume::create(&world.path("library"), &options).unwrap_err();
    assert!(refusal.to_string().contains("public=1"), "{refusal}");
    world.cairn(&["serve", "--store", &url, "--listen", "127.0.0.1:0"]).fails(2, &["public=1"]);

    let volume = world.volume(&["b"], POLICY);
    assert_refused_everywhere(&volume, &url, "public=1");
    volume.cairn(&["backend", "add", &format!("{url}&read_only=1")]).ok();
    volume.cairn(&["backend", "set", "node", "read_only=0"]).fails(2, &["public=1"]);
    assert_eq!(holdings(&kubo), before);
}

#[test]
fn encrypted_volume_takes_plaintext_backend_only_if_stated() {
    let world = World::mountable();
    let volume = world.encrypted_volume(&[world.backend_url("b")], POLICY);
    let plain = world.backend_url("c");
    assert_refused_everywhere(&volume, &plain, "encrypt=0");

    // Backends that are given together count, in either order.
    let sealed = world.backend_url("d") + "&encrypt=1";
    for [first, second] in [[&plain, &sealed], [&sealed, &plain]] {
        let init = ["init", "--backend", first, "--backend", second];
        world.folder("new").cairn(&init).fails(2, &["encrypt=0"]);
    }
    assert!(!world.path("c").exists() && !world.path("d").exists());

    volume.cairn(&["backend", "add", &(plain + "&encrypt=0")]).ok();
}

/// Runs `cairn` at a terminal, and types `answers`. The arguments may use `$FAR`, a backend that
/// counts as off this machine.
fn at_terminal(world: &World, far: &str, arguments: &str, answers: &str) -> Run {
    let config = world.text("rclone.conf");
    let url = format!(
        "rclone://far/{}?id={far}&durable=1&config={config}&program={}",
        world.text(far),
        installed("tools/rclone/bin/rclone").display()
    );
    let script = format!(
        "umask 077; printf '[far]\\ntype = local\\n' >{config}
         export FAR='{url}' CAIRN_PASSPHRASE='a long passphrase'
         printf '{answers}' | script -qec '{} {arguments}' /dev/null",
        env!("CARGO_BIN_EXE_cairn")
    );
    world.run("sh", &["-c", &script])
}

#[test]
fn terminal_proposes_to_encrypt_remote_backend() {
    let world = World::new();
    let url_of = |folder: &str, id: &str| {
        let shown = world.folder(folder).cairn(&["--json", "backend", "show", id]).ok().json();
        shown["url"].as_str().unwrap().to_owned()
    };

    let init = r#"init --volume one --backend "$FAR""#;
    let declined = at_terminal(&world, "plain", init, r"n\n").ok();
    assert!(declined.stdout.contains("Encrypt it? [Y/n]"), "{declined:?}");
    assert!(url_of("one", "plain").contains("encrypt=0"));

    let add = r#"backend add "$FAR" --volume one"#;
    let accepted = at_terminal(&world, "sealed", add, r"\n").ok();
    assert!(accepted.stdout.contains("recovery key"), "{accepted:?}");
    assert!(url_of("one", "sealed").contains("encrypt=1"));

    // The first answer makes the local backend need one too.
    let init = r#"init --volume two --backend ./near --backend "$FAR""#;
    at_terminal(&world, "other", init, r"y\nn\n").ok();
    assert!(url_of("two", "other").contains("encrypt=1"));
    assert!(url_of("two", "near").contains("encrypt=0"));
}

#[test]
fn terminal_proposes_to_encrypt_backend_with_host() {
    let world = World::new();
    let init = format!(r#"init --volume one --backend "{}&host=nas""#, world.backend_url("b"));
    let declined = at_terminal(&world, "unused", &init, r"n\n").ok();
    assert!(declined.stdout.contains("Encrypt it? [Y/n]"), "{declined:?}");
}

#[test]
fn backend_with_read_only_url_is_not_switched_on() {
    let world = World::mountable();
    let volume = world.volume(&["b", "c"], POLICY);
    volume.cairn(&["backend", "set", "c", "read_only=1"]).ok();
    let switch_off = ["backend", "read-only", "c", "--off"];
    volume.cairn(&switch_off).fails(2, &["cairn backend set c read_only=0"]);

    let site = HttpMount::new(&volume);
    let admin = token(&volume, "ann", "admin");
    let body = json!({ "read_only": false }).to_string();
    let refused = site.by(&admin, Method::PUT, "/api/replication/backends/c", &body);
    assert!(refused.status == 400 && refused.body.contains("read_only=1"), "{}", refused.body);

    volume.cairn(&["backend", "set", "c", "read_only=0"]).ok();
    volume.cairn(&switch_off).ok();
}

/// Mounts a volume whose only backend is a Kubo node without `public=1`, as an earlier release
/// leaves it. The node has the files `kept` and `deleted`.
fn mount_withheld<'w>(world: &'w World, kubo: &KuboDaemon<'_>) -> (Volume<'w>, Mount<'w>) {
    let volume = world.volume_on(&[node_url(kubo) + "&public=1"], POLICY);
    let mount = volume.mount();
    fs::write(mount.path("kept"), "published before").unwrap();
    fs::write(mount.path("deleted"), "published and deleted").unwrap();
    volume.cairn(&["sync"]).ok();
    wait_for_ok(&volume);
    mount.umount().ok();

    let config = volume.dir.join("cairn.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("&public=1", "")).unwrap();
    let mounted = volume.cairn(&["mount", &world.text("mnt")]).ok();
    let mount = volume.mounted();
    assert!(WAYS_OUT.iter().all(|way| mounted.stderr.contains(way)), "{mounted:?}");
    (volume, mount)
}

#[test]
fn existing_publishing_backend_is_withheld_until_accepted() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let (volume, mount) = mount_withheld(&world, &kubo);
    let before = holdings(&kubo);

    let alarm = public_alarm(&volume).expect("the mount raises the alarm").to_string();
    assert!(WAYS_OUT.iter().all(|way| alarm.contains(way)), "{alarm}");
    let status = volume.status();
    assert_ne!(status["state"], "ok");
    assert_eq!(status["safety"]["public_backends"], json!(["node"]));
    assert!(status["next_step"].as_str().unwrap().contains(WAYS_OUT[0]), "{status}");

    fs::write(mount.path("new"), "written afterwards").unwrap();
    fs::remove_file(mount.path("deleted")).unwrap();
    let test = ["backend", "test", "node"];
    for words in [&["checkpoint", "--now"][..], &["gc", "--run", "--no-grace"], &["heal"], &test] {
        volume.cairn(words).may_fail();
    }
    volume.cairn(&["backend", "read-only", "node", "--off"]).fails(2, &["public=1"]);
    volume.cairn(&["umount", "--force"]).ok();
    mount.forget();
    assert_eq!(holdings(&kubo), before);

    let mount = volume.mount();
    assert_eq!(holdings(&kubo), before);
    volume.cairn(&["backend", "set", "node", "public=1"]).ok();
    volume.cairn(&["sync"]).ok();
    wait_for_ok(&volume);
    wait_until("the alarm is cleared", || public_alarm(&volume).is_none());

    // The choice can be withdrawn.
    volume.cairn(&["backend", "set", "node", "public=0"]).ok();
    wait_until("the alarm is back", || public_alarm(&volume).is_some());
    fs::write(mount.path("private"), "never published").unwrap();
    volume.cairn(&["umount", "--force"]).ok();
    mount.forget();

    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &node_url(&kubo)]).ok();
    let mount = recovered.mount();
    assert_eq!(fs::read_to_string(mount.path("new")).unwrap(), "written afterwards");
    assert!(!mount.path("private").exists());
}

#[test]
fn changes_that_only_a_withheld_backend_could_take_fail_commands() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let (volume, mount) = mount_withheld(&world, &kubo);
    volume.cairn(&["heal", "--wait"]).ok();
    mount.umount().ok();

    let mount = volume.mount();
    fs::write(mount.path("new"), "written afterwards").unwrap();
    for words in [&["checkpoint", "--now"][..], &["heal", "--wait"], &["umount"]] {
        volume.cairn(words).fails(4, &WAYS_OUT);
    }
    assert!(mount.path("new").exists(), "it stays mounted");
    let forced = volume.cairn(&["umount", "--force"]).ok();
    mount.forget();
    assert!(forced.stderr.contains(WAYS_OUT[0]), "{forced:?}");

    // The changes of an earlier mount count too, until another backend has them.
    let mount = volume.mount();
    volume.cairn(&["umount"]).fails(4, &WAYS_OUT);
    volume.cairn(&["backend", "add", &world.backend_url("b")]).ok();
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["checkpoint", "--now"]).ok();
    mount.umount().ok();
}

#[test]
fn cache_does_not_wait_for_withheld_backend() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume_on(&[node_url(&kubo) + "&public=1"], "min=1,target=1");
    // A wait for this deadline would outlast the test.
    volume.cairn(&["config", "set", "replication.level_deadline_s=3600"]).ok();
    let mount = volume.mount_with(&["--local-role", "cache"]);
    volume.cairn(&["sync"]).ok();
    volume.cairn(&["backend", "set", "node", "public=0"]).ok();

    fs::write(mount.path("new"), "written afterwards").unwrap();
    for words in [&["sync"][..], &["checkpoint", "--now"], &["heal", "--wait"], &["umount"]] {
        volume.cairn(words).fails(4, &WAYS_OUT);
    }
}

#[test]
fn withheld_backend_is_replaced() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let (volume, mount) = mount_withheld(&world, &kubo);
    let before = holdings(&kubo);
    fs::write(mount.path("new"), "written afterwards").unwrap();

    volume.cairn(&["backend", "replace", "node", &world.backend_url("b"), "--wait"]).ok();
    wait_for_ok(&volume);
    wait_until("the alarm is cleared", || public_alarm(&volume).is_none());
    mount.umount().ok();
    assert_eq!(holdings(&kubo), before);

    let successor = world.folder("successor");
    successor.cairn(&["recover", "--from", &world.backend_url("b")]).ok();
    let mount = successor.mount();
    assert_eq!(fs::read_to_string(mount.path("kept")).unwrap(), "published before");
    assert_eq!(fs::read_to_string(mount.path("new")).unwrap(), "written afterwards");
}

#[test]
fn volume_is_recovered_from_withheld_backend() {
    let world = World::mountable();
    let kubo = KuboDaemon::start(&world);
    let volume = world.volume_on(&[node_url(&kubo) + "&public=1"], POLICY);
    let mount = volume.mount();
    fs::write(mount.path("kept"), "published before").unwrap();
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    let before = holdings(&kubo);

    // The choice in the URL overrides the one in the checkpoint.
    let recovered = world.folder("recovered");
    recovered.cairn(&["recover", "--from", &(node_url(&kubo) + "&public=0")]).ok();
    let mount = recovered.mount();
    assert!(public_alarm(&recovered).is_some());
    assert_eq!(fs::read_to_string(mount.path("kept")).unwrap(), "published before");
    mount.umount().ok();
    assert_eq!(holdings(&kubo), before);
}
