//! The Google Drive kind: the real rclone against a fake of Drive's API.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use cairnfs_backends::{ErrorKind, Presence, open};
use cairnfs_base::runtime::Bridge;
use serde_json::{Value, json};

use super::{
    Fake, POLICY, assert_conformance, assert_recovery, block, created, fake, python, spec, wait,
    write_private,
};
use crate::support::{Proxy, World, open_with_retries};

const TOKEN: &str = r#"{"access_token":"a","refresh_token":"r","expiry":"2000-01-01T00:00:00Z"}"#;

struct FakeDrive {
    fake: Fake,
    /// A wrapper that makes rclone reach the fake in place of Google, and start no browser.
    program: String,
    config: String,
}

impl FakeDrive {
    fn start(world: &World) -> Self {
        let rclone = super::rclone::program();
        let cert = world.text("cert.pem");
        let key = world.text("key.pem");
        let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=fake \
                       -addext subjectAltName=DNS:*.googleapis.com -out cert.pem -keyout key.pem";
        world.run_ok("openssl", &request.split(' ').collect::<Vec<_>>());

        let fake = Fake::start(python(world).arg(fake("drive.py")).args([&cert, &key]));
        let wrapper = format!(
            "#!/bin/sh\nexport PATH=/none HTTPS_PROXY=http://127.0.0.1:{} NO_PROXY= no_proxy=\n\
             export RCLONE_CA_CERT={cert} RCLONE_DRIVE_PACER_MIN_SLEEP=1ms\nexec {} \"$@\"\n",
            fake.ports[1],
            rclone.display()
        );
        write_private(&world.path("rclone"), &wrapper, 0o700);
        let drive = Self { fake, program: world.text("rclone"), config: world.text("drive.conf") };
        drive.expire_token();
        drive
    }

    fn expire_token(&self) {
        let section =
            format!("[drive]\ntype = drive\nclient_id = i\nclient_secret = s\ntoken = {TOKEN}\n");
        fs::write(&self.config, section).unwrap();
    }

    fn url(&self, folder: &str) -> String {
        format!("gdrive://{folder}?program={}&config={}", self.program, self.config)
    }

    fn files(&self) -> Vec<Value> {
        self.fake.set(json!({}))["files"].as_array().unwrap().clone()
    }
}

#[test]
#[ignore = "long; run by `scripts/soak long`"]
fn fake_drive_passes_conformance_on_bad_network() {
    let world = World::new();
    let drive = FakeDrive::start(&world);
    let proxy = Proxy::start(drive.fake.port());
    drive.fake.set(json!({ "through": proxy.port() }));
    assert_conformance(|folder| open_with_retries(&spec(&drive.url(folder))));
    assert!(proxy.harmed() > 10, "too few faults injected: {}", proxy.harmed());
}

#[test]
fn volume_recovers_from_few_files_and_leaves_no_trash() {
    let world = World::mountable();
    let drive = FakeDrive::start(&world);
    let url = drive.url("Backups/cairn");
    let volume = world.volume_on(std::slice::from_ref(&url), &format!("{POLICY},wait_on=fsync"));
    let mount = assert_recovery(&volume, &[&url]);
    let before = drive.files().len();
    for n in 0..300 {
        fs::write(mount.path(&format!("small{n}")), n.to_string()).unwrap();
    }

    let large: Vec<u8> = (0..5u32 << 20).flat_map(u32::to_le_bytes).collect();
    fs::write(mount.path("large"), large).unwrap();
    volume.cairn(&["sync"]).ok();
    mount.umount().ok();
    let files = drive.files();
    assert!(files.len() < before + 60, "{before} files became {}", files.len());
    assert!(files.iter().all(|file| file["trashed"] != true && file["name"] != "blocks"));
}

#[test]
fn journal_is_paced_while_another_backend_serves_the_syncs() {
    let world = World::mountable();
    let drive = FakeDrive::start(&world);
    let urls = [world.backend_url("near"), drive.url("p")];
    let volume = world.volume_on(&urls, "min=2,target=3,level=QUORUM");
    let mount = volume.mount();
    let start = std::time::Instant::now();

    // A `close` waits for the level, which the directory meets.
    for n in 0..400 {
        fs::write(mount.path(&format!("small{n}")), n.to_string()).unwrap();
    }

    let files = drive.files();
    let segments =
        files.iter().filter(|file| file["name"].as_str().unwrap().matches('.').count() == 2);
    let segments = segments.count() as u64;
    let allowed = start.elapsed().as_secs() / 5 + 2;
    assert!(segments <= allowed, "{segments} segments, {allowed} allowed");
}

#[test]
fn duplicate_names_are_merged() {
    let world = World::new();
    let drive = FakeDrive::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let backend = created(&drive.url("p"));
    let blocks = [block(1, 100), block(2, 100)];
    wait(&bridge, backend.put_many(&blocks)).unwrap();
    wait(&bridge, backend.delete(&blocks[0].cid)).unwrap();
    for name in ["a/one", "a/two"] {
        wait(&bridge, backend.put_name(name, &blocks[1].cid)).unwrap();
    }

    for name in ["head", "two", "a", "packs"] {
        drive.fake.set(json!({ "duplicate": name }));
    }

    let backend = open(&spec(&drive.url("p")), false).unwrap();
    let found = wait(&bridge, backend.presence(&[blocks[0].cid, blocks[1].cid])).unwrap();
    assert_eq!(found, [Presence::Absent, Presence::Present(100)]);

    let names = wait(&bridge, backend.names("")).unwrap();
    assert_eq!(names, ["a/one", "a/two"].map(|name| (name.to_owned(), blocks[1].cid)));

    let mut seen = BTreeSet::new();
    for file in drive.files().iter().filter(|file| file["trashed"] != true) {
        assert!(seen.insert(format!("{} {}", file["parents"], file["name"])), "{file}");
    }
}

#[test]
fn daily_limit_pauses_uploads_but_not_reads() {
    let world = World::new();
    let drive = FakeDrive::start(&world);
    let bridge = Bridge::start(2).unwrap();
    let backend = created(&drive.url("p"));
    let stored = block(1, 100);
    wait(&bridge, backend.put(&stored)).unwrap();
    for (limit, hint) in [("storage", "the remote is full"), ("daily", "750 GB a day")] {
        drive.fake.set(json!({ "limit": limit, "refused": 0 }));
        let error = wait(&bridge, backend.put(&block(2, 100))).unwrap_err();
        assert!(error.kind == ErrorKind::Full && error.message.contains(hint), "{error}");
    }
    assert_eq!(wait(&bridge, backend.probe()).unwrap_err().kind, ErrorKind::Full);
    assert_eq!(drive.fake.set(json!({}))["refused"], 1, "no upload follows the daily limit");
    assert_eq!(wait(&bridge, backend.get(&stored.cid, None)).unwrap(), stored.data);

    drive.fake.set(json!({ "revoked": true }));
    drive.expire_token();
    world.cairn(&["backend", "test", &drive.url("p")]).fails(1, &["cairn backend login"]);
}

#[test]
fn login_guides_the_user_and_stores_a_private_token() {
    let world = World::new();
    let drive = FakeDrive::start(&world);
    let url = format!("gdrive://cairn?account=work&program={}", drive.program);
    let cairn = |words: &[&str]| {
        let mut command = world.command(env!("CARGO_BIN_EXE_cairn"));
        command.env_remove("XDG_CONFIG_HOME").arg("backend").args(words);
        command
    };
    let run = |words: &[&str]| crate::support::run(cairn(words), crate::support::PATIENCE);
    run(&["test", "--make", &url]).fails(1, &["cairn backend login 'gdrive://cairn?account=work'"]);
    run(&["login", &url]).fails(2, &["Desktop app", "--client"]);
    fs::write(world.path("client.json"), r#"{"web":{}}"#).unwrap();
    run(&["login", &url, "--client", "client.json"]).fails(2, &["Desktop app"]);

    let client = json!({ "installed": { "client_id": "mine", "client_secret": "hidden" } });
    fs::write(world.path("client.json"), client.to_string()).unwrap();

    let mut login = cairn(&["login", &url, "--client", "client.json"]);
    let mut login = login.stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(login.stderr.take().unwrap()).lines().map(Result::unwrap);

    // The port is fixed in rclone, so scripts/lib/namespace reserves it.
    let mut printed = Vec::new();
    let link = lines.find_map(|line| {
        printed.push(line.clone());
        Some(line[line.find("http://127.0.0.1:53682/auth")?..].to_owned())
    });
    let link = link.unwrap_or_else(|| panic!("the sign-in printed no link: {printed:#?}"));
    // Play the browser: look at the redirect to Google, and come back with a code.
    let redirect = world.run_ok("curl", &["-si", "--noproxy", "*", &link]);
    assert!(redirect.contains("client_id=mine") && redirect.contains("drive.file"), "{redirect}");

    // rclone closes its server as soon as it has the code, possibly before its "Success" page is
    // written. The stored token is the evidence that the code arrived.
    let callback = link.replace("auth?", "?code=c&");
    let answer = world.run("curl", &["-s", "--noproxy", "*", &callback]);
    // curl's codes for a partial reply, an empty reply and a reset connection.
    assert!([0, 18, 52, 56].contains(&answer.code), "{answer:?}");

    let rest: String = lines.collect();
    assert!(login.wait().unwrap().success() && !rest.contains("hidden"), "{rest}");

    let stored = fs::metadata(world.path(".config/cairn/gdrive-work.conf")).unwrap();
    assert_eq!(stored.permissions().mode() & 0o777, 0o600);
    run(&["test", "--make", &url]).ok();
}
