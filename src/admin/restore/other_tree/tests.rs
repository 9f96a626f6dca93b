//! Tests that a volume receives all that another one has.

use std::path::Path;
use std::sync::Arc;

use cairnfs_base::content::Profile;
use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::{PointKind, QuotaLimits};
use cairnfs_vfs::OpenOptions;
use cairnfs_volume::lookup::resolve;
use cairnfs_volume::{CreateOptions, Volume, VolumeMode};

use super::adopt_state;
use crate::operation::Context;
use crate::policy::rules::{define, definitions_of, set_volume};
use crate::sql::SqlRunner;

fn new_volume(dir: &Path) -> Arc<Volume> {
    let options = CreateOptions {
        backends: Vec::new(),
        policy: "level=LOCAL_DURABILITY".parse().unwrap(),
        profile: Profile::UNIXFS_V1_2025,
        local: cairnfs_volume::config::LocalChange::default(),
    };
    Volume::create(dir, &options).unwrap();
    Arc::new(Volume::open(dir, &VolumeMode::default()).unwrap())
}

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn make(volume: &Volume, parent: Ino, text: &str, kind: FileKind) -> Ino {
    volume.vfs.make(parent, &name(text), kind, (0o755, 0), (0, 0), b"").unwrap().ino
}

fn write(volume: &Volume, ino: Ino, data: &[u8]) {
    let options = OpenOptions { write: true, ..OpenOptions::default() };
    let file = volume.vfs.open_file(ino, options).unwrap();
    volume.vfs.write(file, 0, data).unwrap();
    volume.vfs.release(file).unwrap();
    volume.vfs.commit_all().unwrap();
}

fn read(volume: &Volume, top: Ino, path: &[&str]) -> Vec<u8> {
    let ino = path.iter().fold(top, |ino, text| volume.vfs.lookup(ino, &name(text)).unwrap().0);
    let file = volume.vfs.open_file(ino, OpenOptions::default()).unwrap();
    let mut data = vec![0; 16];
    let len = volume.vfs.read(file, 0, &mut data).unwrap();
    volume.vfs.release(file).unwrap();
    data[..len].to_vec()
}

fn adopt(volume: &Arc<Volume>, source: &Volume) -> Vec<String> {
    let sql = &SqlRunner::default();
    let context = Context { volume, mountpoint: None, sql, client: 0, progress: &mut |_| {} };
    adopt_state(context, source).unwrap()
}

#[test]
fn snapshots_quotas_and_policies_come_with_the_files() {
    let dir = tempfile::tempdir().unwrap();
    let mine = new_volume(&dir.path().join("mine"));
    mine.vfs.create_snapshot(&name("same"), Ino::ROOT, &mut |_| Ok(())).unwrap();
    mine.vfs.set_quota(Ino::ROOT, QuotaLimits { bytes: Some(1 << 20), inodes: None }).unwrap();

    let theirs = new_volume(&dir.path().join("theirs"));
    let folder = make(&theirs, Ino::ROOT, "folder", FileKind::Directory);
    let file = make(&theirs, folder, "file", FileKind::File);
    write(&theirs, file, b"one");
    let note = theirs.vfs.create_snapshot(&name("same"), folder, &mut |_| Ok(())).unwrap();
    write(&theirs, file, b"two");
    let point = theirs.vfs.create_restore_point(PointKind::Scheduled("daily")).unwrap();
    write(&theirs, file, b"now");

    let limits = QuotaLimits { bytes: Some(4), inodes: None };
    theirs.vfs.set_quota(folder, limits).unwrap();
    set_volume(&theirs, "wait_on=fsync", &mut |_| {}).unwrap();
    define(&theirs, "strict", "on_degraded=fail").unwrap();

    let point_copy = format!("{}-theirs", point.name());
    assert_eq!(adopt(&mine, &theirs), ["same-theirs", point_copy.as_str()]);
    assert!(adopt(&mine, &theirs).is_empty(), "a second run copies snapshots again");

    assert_eq!(read(&mine, Ino::ROOT, &["folder", "file"]), b"now");
    assert_eq!(read(&mine, Ino::SNAPSHOTS, &["same-theirs", "file"]), b"one");
    assert_eq!(read(&mine, Ino::SNAPSHOTS, &[&point_copy, "folder", "file"]), b"two");
    let snapshots = mine.namespace.snapshots().unwrap();
    assert_eq!(snapshots.len(), 3);
    assert_eq!(snapshots[1].2, note);
    assert_eq!(mine.namespace.inode(Ino::ROOT).unwrap().entries, 1);

    let quotas = mine.namespace.quota_meter.quotas_below(Ino::ROOT).unwrap();
    let quotas: Vec<_> = quotas.iter().map(|quota| (quota.ino, quota.limits)).collect();
    assert_eq!(quotas, [(resolve(&mine, b"folder").unwrap().0, limits)]);
    assert_eq!(*mine.policy.read(), *theirs.policy.read());
    assert_eq!(definitions_of(&mine), definitions_of(&theirs));
}
