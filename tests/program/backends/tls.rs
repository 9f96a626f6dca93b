//! Tests of plain-HTTP servers behind a TLS-terminating proxy.

use std::path::Path;
use std::time::Duration;

use cairnfs_backends::{Backend, BackendSpec, ErrorKind, Presence, open};
use cairnfs_base::runtime::Bridge;
use cairnfs_base::types::Block;

use crate::backends::s3::certificates;
use crate::support::{ClusterPeer, DavKind, DavServer, KuboDaemon, TlsFront, World, cannot_run};

/// Asserts that `url` is trusted with its CA (`ca=`), and rejected with a hint if the CA is missing
/// or different.
fn is_trusted_by_its_authority_only(url: &str, ca: &Path, other: &Path) {
    let bridge = Bridge::start(2).unwrap();
    let by = |more: &str| open(&BackendSpec::parse(&format!("{url}{more}"), &[]).unwrap(), true);
    let strange = format!("&ca={}", other.display());
    for (more, who) in [("", "none"), (strange.as_str(), "another")] {
        let refused = by(more).err().unwrap();
        assert_eq!(refused.kind, ErrorKind::Unavailable, "{who}: {refused}");
        assert!(refused.message.contains("ca="), "{who}: {refused}");
    }

    let place = by(&format!("&ca={}", ca.display())).unwrap();
    let wait = |block: &Block, place: &dyn Backend| {
        let all = async {
            place.put(block).await?;
            let found = place.presence(&[block.cid]).await?;
            assert_eq!(found, [Presence::Present(block.data.len() as u64)]);
            place.get(&block.cid, None).await
        };
        bridge.wait(Duration::from_mins(1), all).unwrap().unwrap()
    };
    let block = Block::raw(vec![7; 300_000].into());
    assert_eq!(wait(&block, place.as_ref()), block.data);
}

#[test]
fn kubo_tls_requires_its_ca() {
    let world = World::new();
    let made = [certificates(&world.make_dir("one")), certificates(&world.make_dir("two"))];
    let [Some((cert, key, ca)), Some((_, _, other))] = made else {
        cannot_run("openssl cannot be run");
    };
    let kubo = KuboDaemon::start(&world);
    let front = TlsFront::start(&world, kubo.port(), &cert, &key);
    let url = format!("ipfs+https://127.0.0.1:{}/tls?durable=1", front.port());
    is_trusted_by_its_authority_only(&url, &ca, &other);
}

#[test]
fn self_signed_certificate_is_trusted_as_curl_trusts_it() {
    let world = World::new();
    let server = DavServer::start(&world, DavKind::Rclone);
    let make = |name: &str, subject: &str| {
        let words = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout {name}.key -out {name}.pem -subj {subject}"
        );
        world.run_ok("openssl", &words.split(' ').collect::<Vec<_>>());
        (world.path(&format!("{name}.pem")), world.path(&format!("{name}.key")))
    };

    let (stranger, _) = make("stranger", "/CN=127.0.0.1");
    for (name, subject, is_trusted) in [
        ("named", "/CN=nas -addext subjectAltName=IP:127.0.0.1", true),
        ("common", "/CN=127.0.0.1", true),
        ("misnamed", "/CN=127.0.0.1 -addext subjectAltName=DNS:nas", false),
        ("unnamed", "/CN=nas", false),
    ] {
        let (cert, key) = make(name, subject);
        let front = TlsFront::start(&world, server.port(), &cert, &key);
        let url = server.url_by(front.port(), name, "").replacen("webdav:", "webdavs:", 1);
        for (ca, expected) in [(&cert, is_trusted), (&stranger, false)] {
            let ca = ca.to_str().unwrap();
            let address = format!("https://127.0.0.1:{}/", front.port());
            let curl = world.run("curl", &["-s", "--noproxy", "*", "--cacert", ca, &address]);
            let opened = open(&BackendSpec::parse(&format!("{url}&ca={ca}"), &[]).unwrap(), true);
            assert_eq!(
                (opened.is_ok(), curl.code == 0),
                (expected, expected),
                "{name}: {:?}",
                opened.err()
            );
        }
    }
}

#[test]
#[ignore = "needs a server compiled from Go; run by `scripts/soak long`"]
fn cluster_tls_requires_its_ca() {
    let world = World::new();
    let made = [certificates(&world.make_dir("one")), certificates(&world.make_dir("two"))];
    let [Some((cert, key, ca)), Some((_, _, other))] = made else {
        cannot_run("openssl cannot be run");
    };

    let peers = ClusterPeer::start(&world, 1);
    let front = |port: u16| TlsFront::start(&world, port, &cert, &key);
    let by_kubo = front(peers[0].kubo.port());
    let by_rest = front(peers[0].port);
    let url = format!(
        "ipfs-cluster+https://127.0.0.1:{}/tls?durable=1&kubo=ipfs%2Bhttps://127.0.0.1:{}",
        by_rest.port(),
        by_kubo.port()
    );
    is_trusted_by_its_authority_only(&url, &ca, &other);
}
