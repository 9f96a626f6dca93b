//! Tests of encrypted backends.

mod keys;
mod plaintext;
mod servers;
mod tampering;

use std::fs;
use std::path::{Path, PathBuf};

use ::cid::multibase::Base;
use cairnfs_base::types::{Cid, cid};

use crate::support::{IDENTITY, Mount, Random, Volume, World};

const POLICY: &str = "min=2,target=2,max=2";
const NAME: &str = "confidential-name";
const TEXT: &str = "confidential content, ";

/// Returns a CID and its digest as bytes and in every base.
fn spellings(id: &Cid) -> Vec<Vec<u8>> {
    let bases = [
        Base::Base16Lower,
        Base::Base16Upper,
        Base::Base32Lower,
        Base::Base32Upper,
        Base::Base36Lower,
        Base::Base58Btc,
        Base::Base64,
        Base::Base64Url,
    ];

    let forms = [id.to_bytes(), id.hash().to_bytes(), id.hash().digest().to_vec()];
    let texts = forms.iter().flat_map(|form| bases.map(|base| base.encode(form).into_bytes()));
    texts.chain([id.hash().digest().to_vec()]).collect()
}

fn files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn large() -> Vec<u8> {
    Random::new(7).bytes(9 << 20)
}

/// Writes files with known names and contents.
fn write_secrets(mount: &Mount<'_>) {
    fs::create_dir(mount.path(NAME)).unwrap();
    for n in 1..=12 {
        fs::write(mount.path(&format!("{NAME}/{NAME}-{n}")), TEXT.repeat(n)).unwrap();
    }
    fs::write(mount.path("large"), large()).unwrap();
}

fn assert_secrets(mount: &Mount<'_>) {
    for n in 1..=12 {
        assert_eq!(
            fs::read_to_string(mount.path(&format!("{NAME}/{NAME}-{n}"))).unwrap(),
            TEXT.repeat(n)
        );
    }
    assert!(fs::read(mount.path("large")).unwrap() == large());
}

/// Returns what must not be found on a backend: names, contents, CIDs and signs of metadata.
fn secrets(world: &World, mount: &Mount<'_>) -> Secrets {
    let large = large();
    let mut cids: Vec<Cid> = (1..=12).map(|n| cid::of_raw(TEXT.repeat(n).as_bytes())).collect();
    cids.extend(large.chunks(1 << 20).map(cid::of_raw));
    for path in ["large", NAME] {
        cids.push(
            world.cairn_ok(&["cid", &mount.text(path)]).split(' ').next().unwrap().parse().unwrap(),
        );
    }

    let mut all: Vec<Vec<u8>> = cids.iter().flat_map(spellings).collect();
    let words = ["confidential", "CAIRNJNL", "PAR1\x15", "\"deltas\"", "replica_added"];
    all.extend(words.map(|word| word.as_bytes().to_vec()));
    all.extend(large.chunks(1 << 20).map(|leaf| leaf[500..532].to_vec()));

    let mut by_prefix = vec![Vec::new(); 1 << 16];
    for secret in all {
        by_prefix[prefix(&secret, 0)].push(secret);
    }
    Secrets(by_prefix)
}

/// Byte strings, by their first two bytes.
struct Secrets(Vec<Vec<Vec<u8>>>);

fn prefix(bytes: &[u8], at: usize) -> usize {
    usize::from(bytes[at]) << 8 | usize::from(bytes[at + 1])
}

impl Secrets {
    fn is_match(&self, bytes: &[u8]) -> bool {
        let starts_at =
            |at| self.0[prefix(bytes, at)].iter().any(|secret| bytes[at..].starts_with(secret));
        (0..bytes.len().saturating_sub(1)).any(starts_at)
    }
}

/// Returns the files below `dir` whose path or content has a secret.
fn leaks(dir: &Path, secrets: &Secrets) -> Vec<PathBuf> {
    let mut found = files(dir);
    assert!(!found.is_empty(), "{} is empty", dir.display());
    found.retain(|path| {
        secrets.is_match(path.as_os_str().as_encoded_bytes())
            || secrets.is_match(&fs::read(path).unwrap_or_default())
    });
    found
}

/// Kills the mount, deletes the volume folder, and recovers from one backend.
fn lose_disk<'w>(volume: &Volume<'w>, mount: Mount<'w>, from: &str) -> Mount<'w> {
    mount.kill();
    fs::remove_dir_all(&volume.dir).unwrap();
    volume.cairn(&["recover", "--from", from, "--identity", IDENTITY]).ok();
    volume.mount()
}
