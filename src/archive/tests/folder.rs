//! Tests of reading blocks from a directory of archives.

use cairnfs_base::content::Profile;
use cairnfs_base::types::cid;

use super::build::Blocks;
use crate::CarFolder;

const TINY: Profile = Profile { chunk_size: 32, max_links: 4, ..Profile::UNIXFS_V1_2025 };

#[test]
fn damaged_archive_does_not_hide_other_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let blocks = Blocks::default();
    let roots: Vec<_> = (0..3u8)
        .map(|n| blocks.file(&TINY, &[n; 300].iter().chain(&[n, 1]).copied().collect::<Vec<u8>>()))
        .collect();
    for (n, version) in [(0, 1), (1, 2)] {
        let car = blocks.car(version, &[roots[n].cid]);
        std::fs::write(dir.path().join(format!("{n}.car")), car).unwrap();
    }

    // Truncate the last block.
    let car = blocks.car(1, &[roots[2].cid]);
    std::fs::write(dir.path().join("2.car"), &car[..car.len() - 1]).unwrap();
    std::fs::write(dir.path().join("3.car"), "no archive").unwrap();
    std::fs::write(dir.path().join("4.txt"), "not looked at").unwrap();

    let car_folder = CarFolder::open(dir.path(), &mut |_| {}).unwrap();
    assert_eq!(
        (car_folder.archives(), car_folder.damaged().len()),
        (4, 2),
        "{:?}",
        car_folder.damaged()
    );
    assert!(car_folder.damaged()[0].contains("2.car") && car_folder.damaged()[1].contains("3.car"));

    let mut missing_count = 0;
    for (id, data) in blocks.0.borrow().iter() {
        match car_folder.block(id).unwrap() {
            Some(found) => assert_eq!(found, *data),
            None => missing_count += 1,
        }
    }
    assert_eq!(missing_count, 1, "only the truncated archive's block is missing");
    assert_eq!(car_folder.block(&cid::of_raw(b"other")).unwrap(), None);

    // Blocks are read from the files on demand, so later changes are visible.
    std::fs::remove_file(dir.path().join("0.car")).unwrap();
    assert!(car_folder.block(&roots[0].cid).is_err());
}
