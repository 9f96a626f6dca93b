//! Versioning and Object Lock, against a real `MinIO`.

use std::fs;
use std::time::{Duration, SystemTime};

use cairnfs_base::runtime::Bridge;

use super::quirks::Quirks;
use super::{POLICY, await_alarm, created, wait};
use crate::support::{
    IDENTITY, S3Implementation, S3Server, SECRET, World, all_read, wait_until, write_files,
};

const DAY: Duration = Duration::from_hours(24);

struct Minio<'w> {
    world: &'w World,
    server: S3Server,
}

/// Returns the text of each element called `name`.
pub(super) fn elements<'x>(xml: &'x str, name: &str) -> Vec<&'x str> {
    let open = format!("<{name}>");
    let close = format!("</{name}>");
    xml.split(&open).skip(1).filter_map(|rest| Some(rest.split_once(&close)?.0)).collect()
}

impl<'w> Minio<'w> {
    /// Starts the server with the buckets `locked` and `plain`.
    fn start(world: &'w World) -> Self {
        let server = S3Server::start_with(world, S3Implementation::Minio, None);
        let minio = Self { world, server };
        minio.request("PUT", "plain", &[]);
        minio.request("PUT", "locked", &["-H", "x-amz-bucket-object-lock-enabled: true"]);
        minio
    }

    /// Sends a request with the volume's own keys, and returns the whole response.
    fn request(&self, method: &str, path: &str, more: &[&str]) -> String {
        let url = format!("http://127.0.0.1:{}/{path}", self.server.port());
        let user = format!("cairn-test-key:{SECRET}");
        let signing =
            ["--aws-sigv4", "aws:amz:us-east-1:s3", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"];
        let words = ["-si", "--noproxy", "*", "-u", &user, "-X", method, &url];
        self.world.run("curl", &[&signing[..], &words, more].concat()).stdout
    }

    fn url(&self, bucket: &str, more: &str) -> String {
        let url = self.server.url("p", &format!("&id=s3{more}"));
        url.replacen("//bucket/", &format!("//{bucket}/"), 1)
    }

    fn keys(&self) -> Vec<String> {
        let listing = self.request("GET", "locked?list-type=2", &[]);
        elements(&listing, "Key").into_iter().map(str::to_owned).collect()
    }

    /// Deletes every version that can be deleted, and then every key.
    fn wipe(&self) {
        let listing = self.request("GET", "locked?versions=", &[]);
        for version in elements(&listing, "Version") {
            let key = elements(version, "Key")[0];
            let id = elements(version, "VersionId")[0];
            let response = self.request("DELETE", &format!("locked/{key}?versionId={id}"), &[]);
            let is_unlocked = key.starts_with("p/tmp/") && !key.starts_with("p/tmp/lock-test-");
            assert_eq!(response.starts_with("HTTP/1.1 204"), is_unlocked, "{key}");
        }

        for key in self.keys() {
            self.request("DELETE", &format!("locked/{key}"), &[]);
        }
        assert_eq!(self.keys(), [""; 0]);
    }

    /// Returns how long each object outside `tmp` stays locked.
    fn locks(&self) -> Vec<Duration> {
        let left = |key: &String| {
            let response = self.request("GET", &format!("locked/{key}?retention="), &[]);
            let until = humantime::parse_rfc3339(elements(&response, "RetainUntilDate").first()?);
            until.unwrap().duration_since(SystemTime::now()).ok()
        };
        let keys = self.keys().into_iter().filter(|key| !key.starts_with("p/tmp/"));
        keys.map(|key| left(&key).unwrap_or_default()).collect()
    }

    fn last_renewal(&self) -> String {
        let response = self.request("GET", "locked/p/tmp/lock-renewal", &[]);
        response.split("\r\n\r\n").nth(1).unwrap_or_default().to_owned()
    }
}

#[test]
fn volume_recovers_after_every_object_was_deleted() {
    for is_encrypted in [false, true] {
        let world = World::mountable();
        let minio = Minio::start(&world);
        let urls = [minio.url("locked", "&lock=30d")];
        let volume = if is_encrypted {
            world.encrypted_volume(&urls, POLICY)
        } else {
            world.volume_on(&urls, POLICY)
        };
        let mount = volume.mount();
        write_files(&mount.at, 0..9);
        volume.cairn(&["checkpoint", "--now"]).ok();

        // This file is only in the journal.
        write_files(&mount.at, 9..10);
        mount.kill();
        minio.wipe();
        fs::remove_dir_all(&volume.dir).unwrap();

        volume.cairn(&["recover", "--from", &minio.url("locked", "")]).fails(1, &["lock="]);
        let identity: &[&str] = if is_encrypted { &["--identity", IDENTITY] } else { &[] };
        volume.cairn(&[&["recover", "--from", &urls[0]], identity].concat()).ok();
        let mount = volume.mount();
        all_read(&mount.at, 10);
        assert!(await_alarm(&volume, "s3/past_versions").contains("locked versions"));
        assert_eq!(minio.keys(), [""; 0], "nothing is written to the deleted backend");

        let new = world.backend_url("new") + if is_encrypted { "&encrypt=1" } else { "" };
        volume.cairn(&["backend", "replace", "s3", &new, "--wait"]).ok();
        wait_until("the new backend has every file", || volume.copies_at("new") == 10);
        mount.umount().ok();
    }
}

#[test]
fn overwritten_objects_are_read_as_of_an_earlier_time() {
    let world = World::mountable();
    let minio = Minio::start(&world);
    let url = minio.url("locked", "&lock=30d");
    let mount = world.volume_on(std::slice::from_ref(&url), POLICY).mount();
    write_files(&mount.at, 0..8);
    mount.umount().ok();
    let before = SystemTime::now() + Duration::from_secs(1);
    wait_until("the next second has begun", || SystemTime::now() > before);
    for key in minio.keys() {
        minio.request("PUT", &format!("locked/{key}"), &["-d", "ransom"]);
    }

    let drill = world.folder("drill");
    drill.cairn(&["recover", "--from", &url]).fails(1, &["damaged"]);
    let as_of = format!("{url}&as_of={}", humantime::format_rfc3339_seconds(before));
    drill.cairn(&["recover", "--from", &as_of]).ok();
    all_read(&drill.mount().at, 8);
}

#[test]
fn locks_are_set_on_old_objects_and_renewed() {
    let world = World::mountable();
    let minio = Minio::start(&world);
    let volume = world.volume_on(&[minio.url("locked", "")], POLICY);
    volume.probe_often();
    let mount = volume.mount();
    write_files(&mount.at, 0..8);
    assert!(minio.locks().iter().all(Duration::is_zero));
    volume.cairn(&["backend", "set", "s3", "lock=30d"]).ok();
    wait_until("status shows the lock", || volume.status()["safety"]["locks"][0]["name"] == "s3");
    assert!(minio.last_renewal().contains("2592000"));
    mount.umount().ok();
    assert!(minio.locks().iter().all(|left| (37 * DAY..38 * DAY).contains(left)));

    // A renewal that is due succeeds even if `lock=` is now shorter than the existing locks.
    volume.cairn(&["backend", "set", "s3", "lock=7d"]).ok();
    minio.request("PUT", "locked/p/tmp/lock-renewal", &["-d", r#"{"started":1,"period":2592000}"#]);
    let mount = volume.mount();
    wait_until("the locks are renewed", || minio.last_renewal().contains("604800"));
    // A mount deletes names, and one that goes after the listing would seem to have no lock.
    mount.umount().ok();
    assert!(minio.locks().iter().all(|left| *left > 8 * DAY));

    let unlockable = minio.url("plain", "&lock=30d");
    world.cairn(&["backend", "test", "--make", &unlockable]).fails(1, &["Object Lock enabled"]);
}

#[test]
fn every_part_of_a_backup_stays_locked() {
    let world = World::mountable();
    let minio = Minio::start(&world);
    let proxy = Quirks::start(&world, minio.server.port(), "");
    let url = minio
        .url("locked", "")
        .replace(&format!(":{}&", minio.server.port()), &format!(":{}&", proxy.fake.port()));
    let volume = world.volume(&["b"], POLICY);
    let mount = volume.mount();
    let back_up = |lock: &str| {
        fs::write(mount.path("file"), lock).unwrap();
        world.cairn(&["backup", "create", &mount.text(""), "--to", &format!("{url}{lock}")])
    };

    let assert_locked = |days: u32| {
        let locks = minio.locks();
        assert!(locks.len() > 5 && locks.iter().all(|left| *left > days * DAY), "{locks:?}");
    };
    write_files(&mount.at, 0..8);
    back_up("&lock=1d").ok();
    assert!(back_up("&lock=30d").ok().stdout.contains("locked until"));
    assert_locked(37);

    fs::remove_file(mount.path("f7")).unwrap();
    back_up("").ok();
    assert_locked(37);

    // The prune moves the data that stays into new parts.
    let pruned = world.cairn(&["--json", "backup", "prune", "--from", &url, "--keep-last", "1"]);
    assert_ne!(pruned.ok().json()["rewritten_parts"], 0);
    assert_locked(37);
    assert_eq!(volume.status()["safety"]["locks"][0]["name"], "s3://locked/p");
    assert!(volume.cairn(&["status"]).ok().stdout.contains("locked      until "));

    proxy.set("no-retention");
    back_up("&lock=40d").fails(1, &["is stored, but not all of it is locked"]);
    assert!(await_alarm(&volume, "backup_lock/s3://locked/p").contains("AccessDenied"));
    proxy.set("");

    // The mount repeats a renewal that failed long enough ago.
    let log = fs::read_dir(volume.dir.join("backup-log")).unwrap().map(|one| one.unwrap().path());
    let record = log.into_iter().find(|path| path.to_string_lossy().contains("/lock-")).unwrap();
    let mut fields: serde_json::Value =
        serde_json::from_slice(&fs::read(&record).unwrap()).unwrap();
    fields["failure"][0]["secs_since_epoch"] = 1.into();
    fs::write(world.path("record"), fields.to_string()).unwrap();
    fs::rename(world.path("record"), record).unwrap();
    wait_until("the locks are renewed", || minio.last_renewal().contains("3456000"));
    wait_until("the alarm has cleared", || volume.alarm("backup_lock/s3://locked/p").is_none());
    assert_locked(49);

    world.cairn_ok(&["backup", "renew", "--from", &format!("{url}&lock=80d")]);
    assert_locked(99);
    volume.cairn(&["backup", "renew", "--stop", "--from", &url]).ok();
    assert!(!back_up("").ok().stdout.contains("locked until"));
    assert!(volume.status()["safety"]["locks"].is_null());
}

#[test]
fn versioned_bucket_is_reported() {
    let world = World::mountable();
    let minio = Minio::start(&world);
    let warning = "the store keeps old versions";
    let warns = |bucket| {
        world
            .cairn(&["backend", "test", "--make", &minio.url(bucket, "")])
            .ok()
            .stderr
            .contains(warning)
    };
    assert!(warns("locked") && !warns("plain"));

    let volume = world.volume(&[], POLICY);
    let _mount = volume.mount();
    let added = volume.cairn(&["backend", "add", &minio.url("locked", "")]).ok();
    assert!(added.stderr.contains(warning), "{added:?}");
    assert!(volume.status().to_string().contains(warning));

    let probes = || {
        elements(&minio.request("GET", "locked?versions=", &[]), "Key")
            .iter()
            .filter(|key| key.ends_with("probe"))
            .count()
    };

    let before = probes();
    let bridge = Bridge::start(1).unwrap();
    let backend = created(&minio.url("locked", ""));
    for _ in 0..3 {
        wait(&bridge, backend.probe()).unwrap();
    }
    assert!(probes() <= before + 1, "only the first probe of a session adds a version");
    volume.cairn(&["backend", "set", "s3", "versioned=1"]).ok();
    assert!(!volume.cairn(&["backend", "test", "s3"]).ok().stderr.contains(warning));
}

#[test]
fn pruned_backups_stay_pruned_in_a_past_view() {
    let world = World::mountable();
    let minio = Minio::start(&world);
    let mount = world.mount_new_volume(&[]);
    let url = minio.url("locked", "&lock=1d");
    for text in ["first", "second"] {
        fs::write(mount.path("file"), text).unwrap();
        world.cairn_ok(&["backup", "create", &mount.text(""), "--to", &url]);
    }

    world.cairn_ok(&["backup", "prune", "--from", &url, "--keep-last", "1"]);
    let before = SystemTime::now() + Duration::from_secs(1);
    wait_until("the next second has begun", || SystemTime::now() > before);
    minio.wipe();
    let as_of = format!("{url}&as_of={}", humantime::format_rfc3339_seconds(before));
    let listed = world.cairn(&["--json", "backup", "ls", "--from", &as_of]).ok().json();
    assert_eq!(listed["backups"].as_array().unwrap().len(), 1, "{listed}");
    world.cairn_ok(&["backup", "restore", "--from", &as_of, "--to", &world.text("out")]);
    assert_eq!(fs::read(world.path("out/file")).unwrap(), b"second");
}
