//! Tests what the kernel may cache while an import creates files.

use super::support::volume::{Storage, TestVolume, directory};
use crate::metadata::SetAttributes;
use crate::runtime::Clock;
use crate::types::{FileKind, Ino, Name};

#[test]
fn kernel_caching_is_suspended_during_graft() {
    let world = TestVolume::new(Storage::Embedded, "level=LOCAL_DURABILITY", 1 << 20, 8 << 20);
    let vfs = world.vfs();
    let name = |name: &str| Name::new(name).unwrap();
    let made = |name: &Name| {
        vfs.make(Ino::ROOT, name, FileKind::File, (0o644, 0), (0, 0), b"").unwrap().ino
    };
    let before = made(&name("before"));
    assert_eq!(vfs.attributes(Ino::ROOT).unwrap().nlink, 2);

    let seen_before = vfs.seen();
    let first = vfs.begin_making(Ino::ROOT, &name("new"));
    let second = vfs.begin_making(before, &name("new"));
    let node = directory(world.clock.now());
    let ino =
        first.graft(Ino::ROOT, &name("new"), &node, &SetAttributes::default(), &[], None).unwrap();
    assert_eq!(vfs.attributes(Ino::ROOT).unwrap().nlink, 3, "the old row is still visible");

    let seen = vfs.seen();
    assert!(!vfs.may_keep(ino, seen) && !vfs.may_keep(Ino::ROOT, seen));
    drop(second);
    assert!(
        !vfs.may_keep(ino, seen) && !vfs.may_keep(before, seen),
        "requested before the graft ended"
    );

    let seen = vfs.seen();
    assert!(!vfs.may_keep(ino, seen) && vfs.may_keep(before, seen));
    drop(first);
    assert!(!vfs.may_keep(ino, seen), "requested before the graft ended");
    assert!(!vfs.may_keep(before, seen_before), "the request spans both grafts");

    let seen = vfs.seen();
    assert!(vfs.may_keep(ino, seen) && vfs.may_keep(Ino::ROOT, seen));
}

#[test]
fn no_negative_lease_spans_a_graft() {
    let world = TestVolume::new(Storage::Embedded, "level=LOCAL_DURABILITY", 1 << 20, 8 << 20);
    let vfs = world.vfs();
    let is_leased = |seen| (0..3).any(|_| vfs.lease_absence(Ino::ROOT, b"new", seen).is_some());
    let before = vfs.seen();
    let creation = vfs.begin_making(Ino::ROOT, &Name::new("new").unwrap());
    let seen_during = vfs.seen();
    assert!(!is_leased(seen_during));
    drop(creation);
    assert!(!is_leased(before) && !is_leased(seen_during), "the lookup spans the end of the graft");
    assert!(is_leased(vfs.seen()));
}
