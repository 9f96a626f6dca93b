//! Kernel references to inodes that lose their name.

use cairnfs_base::types::{FileKind, Ino, Name};
use cairnfs_metadata::Checks;

use super::support::volume::{Storage, TestVolume};

#[test]
fn reference_survives_unlink_not_removal_or_unmount() {
    let volume = TestVolume::new(Storage::Simulated, "level=LOCAL_DURABILITY", 1024, 1 << 20);
    let vfs = volume.vfs();
    let name = Name::new("file").unwrap();
    let create_referenced = || {
        vfs.make(Ino::ROOT, &name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap();
        vfs.orphans.lookup_referenced(Ino::ROOT, &name).unwrap().ino
    };

    let unlinked = create_referenced();
    vfs.unlink(Ino::ROOT, &name).unwrap();
    create_referenced();
    vfs.directories.remove_unannounced(Ino::ROOT, &name, Checks::All).unwrap();

    assert_eq!(volume.namespace().orphans().unwrap(), [unlinked]);
    assert_eq!(vfs.attributes(unlinked).unwrap().nlink, 0);

    vfs.orphans.forget_all();
    assert_eq!(volume.namespace().orphans().unwrap(), []);
}
