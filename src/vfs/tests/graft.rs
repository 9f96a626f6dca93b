//! Tests what the kernel may cache while an import creates files.

use cairnfs_base::runtime::Clock;
use cairnfs_base::types::{Ino, Name};
use cairnfs_metadata::SetAttributes;

use super::support::volume::{Storage, TestVolume, directory};

#[test]
fn kernel_caching_is_suspended_during_graft() {
    let volume = TestVolume::new(Storage::Embedded, "level=LOCAL_DURABILITY", 1 << 20, 8 << 20);
    let vfs = volume.vfs();
    let name = |name: &str| Name::new(name).unwrap();
    let existing = volume.create_file("before");
    assert_eq!(vfs.attributes(Ino::ROOT).unwrap().nlink, 2);

    let version_before = vfs.cache_version();
    let first = vfs.begin_making(Ino::ROOT, &name("new"));
    let second = vfs.begin_making(existing, &name("new"));
    let node = directory(volume.clock.now());
    let ino =
        first.graft(Ino::ROOT, &name("new"), &node, &SetAttributes::default(), &[], None).unwrap();
    assert_eq!(vfs.attributes(Ino::ROOT).unwrap().nlink, 3, "the old row is still visible");

    let version = vfs.cache_version();
    assert!(!vfs.may_cache(ino, version) && !vfs.may_cache(Ino::ROOT, version));
    drop(second);
    assert!(
        !vfs.may_cache(ino, version) && !vfs.may_cache(existing, version),
        "requested before the graft ended"
    );

    let version = vfs.cache_version();
    assert!(!vfs.may_cache(ino, version) && vfs.may_cache(existing, version));
    drop(first);
    assert!(!vfs.may_cache(ino, version), "requested before the graft ended");
    assert!(!vfs.may_cache(existing, version_before), "the request spans both grafts");

    let version = vfs.cache_version();
    assert!(vfs.may_cache(ino, version) && vfs.may_cache(Ino::ROOT, version));
}

#[test]
fn no_negative_lease_spans_a_graft() {
    let volume = TestVolume::new(Storage::Embedded, "level=LOCAL_DURABILITY", 1 << 20, 8 << 20);
    let vfs = volume.vfs();
    let is_leased =
        |version| (0..3).any(|_| vfs.negative_lease(Ino::ROOT, b"new", version).is_some());
    let version_before = vfs.cache_version();

    let creation = vfs.begin_making(Ino::ROOT, &Name::new("new").unwrap());
    let version_during = vfs.cache_version();
    assert!(!is_leased(version_during));

    drop(creation);
    assert!(
        !is_leased(version_before) && !is_leased(version_during),
        "the lookup spans the end of the graft"
    );
    assert!(is_leased(vfs.cache_version()));
}
