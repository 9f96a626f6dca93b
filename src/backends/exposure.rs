//! Which backends make their blocks public, and the warning about them.

use super::kinds::kubo::is_known_private;
use super::open::{Kind, parse};
use super::spec::{BackendSpec, has_flag};

/// The URL setting by which the user accepts that a backend is public.
pub(super) const PUBLIC: &str = "public";

/// The warning for a backend that may be public without the user's consent. Does no I/O: a Kubo
/// node counts as public unless this process has opened it and found it private.
pub(crate) fn public_warning(spec: &BackendSpec) -> Option<String> {
    let cause = match parse(&spec.url).ok()?.kind {
        _ if has_flag(&spec.url, PUBLIC) => return None,
        Kind::Kubo(address) if is_known_private(&address.shown()) => return None,
        Kind::Kubo(_) => "by default Kubo announces and serves every block to the IPFS network",
        Kind::Cluster(_) => {
            "by default the Kubo nodes of a cluster announce and serve every block to the IPFS network"
        }
        Kind::Pinning(_) | Kind::Pinata(_) => {
            "a pinning service announces and serves every block to the IPFS network"
        }
        _ => return None,
    };
    let id = &spec.id;
    Some(format!(
        "backend \"{id}\" is public: {cause}, so anyone can read the files stored there, whatever \
         their permissions, and the checkpoints with all file names. To accept this, run \
         `cairn backend set {id} public=1`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipfs_backends_warn_until_accepted() {
        let warning = |url: &str| public_warning(&BackendSpec::parse(url, &[]).unwrap());
        for url in [
            "ipfs://127.0.0.1:1/exposure?id=x",
            "ipfs-cluster://127.0.0.1:1?id=x&replication_min=2",
            "pinning+http://127.0.0.1:1?id=x&gateway=http://127.0.0.1:1",
            "pinata://photos?id=x&auth=env:JWT&gateway=http://127.0.0.1:1",
        ] {
            assert!(warning(url).unwrap().contains("cairn backend set x public=1"), "{url}");
            assert!(warning(&format!("{url}&public=0")).is_some(), "{url}");
            assert_eq!(warning(&format!("{url}&public=1")), None);
            assert!(BackendSpec::parse(&format!("{url}&public=yes"), &[]).is_err());
        }
        assert_eq!(warning("file:///disk"), None);
        assert!(BackendSpec::parse("file:///disk?public=1", &[]).is_err());
    }
}
