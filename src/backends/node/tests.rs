//! Tests a storage node over HTTP: backend conformance, roles and gateway responses.

use std::net::TcpListener;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::http::HeaderValue;
use cairnfs_base::types::{Block, Cid, cid};
use tokio::task::JoinHandle;

use super::auth::middleware::Authenticator;
use super::auth::tokens::Tokens;
use super::routes::router;
use super::state::Node;
use super::*;
use crate::peer::wire;
use crate::{
    Backend, BackendError, BackendSpec, ErrorKind, MemoryBackend, conformance, open, open_in,
};

const READ_TOKEN: &str = "read-0123456789abcdef";
const WRITE_TOKEN: &str = "write-0123456789abcdef";
const ADMIN_TOKEN: &str = "admin-0123456789abcdef";

/// A running node over a temporary directory. Dropping it stops the server.
struct TestNode {
    dir: tempfile::TempDir,
    port: u16,
    handle: axum_server::Handle<std::net::SocketAddr>,
    serving: JoinHandle<()>,
}

impl Drop for TestNode {
    fn drop(&mut self) {
        // Also closes open connections.
        self.handle.shutdown();
        self.serving.abort();
    }
}

/// Returns the routes of a node that serves a new store at `url`, with one token for each role.
fn node_over(url: &str) -> Router {
    let backend = open_in(&BackendSpec::parse(url, &[]).unwrap(), true, None).unwrap();
    let tokens = format!("read {READ_TOKEN}\nwrite {WRITE_TOKEN}\nadmin {ADMIN_TOKEN}\n");
    let node = Node::new(backend).unwrap();
    Authenticator::for_store(node.store, Some(Tokens::parse(&tokens).unwrap()), false)
        .protect(router(node))
}

impl TestNode {
    fn start(kind: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let node = node_over(&format!("{kind}://{}/store", dir.path().display()));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        let handle = axum_server::Handle::new();
        let server = axum_server::from_tcp(listener).unwrap().handle(handle.clone()).http1_only();
        let serving = tokio::spawn(async move {
            server.serve(node.into_make_service()).await.unwrap();
        });
        Self { dir, port, handle, serving }
    }

    fn open(&self, token: &str) -> Result<Arc<dyn Backend>, BackendError> {
        let file = self.dir.path().join(token);
        std::fs::write(&file, token).unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        std::fs::set_permissions(&file, mode).unwrap();
        let url = format!("cairn://127.0.0.1:{}?auth=file:{}", self.port, file.display());
        open(&BackendSpec::parse(&url, &[]).unwrap(), false)
    }

    async fn http_get(&self, path: &str, token: &str, range: Option<&str>) -> reqwest::Response {
        let url = format!("http://127.0.0.1:{}{path}", self.port);
        let mut request = reqwest::Client::new().get(url).bearer_auth(token);
        if let Some(range) = range {
            request = request.header("range", range);
        }
        request.send().await.unwrap()
    }
}

fn block(text: &str) -> Block {
    Block::raw(Bytes::copy_from_slice(text.as_bytes()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn node_passes_backend_conformance() {
    for kind in ["file", "car", "parquet"] {
        let running_nodes = parking_lot::Mutex::new(Vec::new());
        conformance::run(|| {
            let test_node = TestNode::start(kind);
            let backend = tokio::task::block_in_place(|| test_node.open(ADMIN_TOKEN)).unwrap();
            running_nodes.lock().push(test_node);
            std::future::ready(backend)
        })
        .await
        .unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn token_grants_only_its_role() {
    let test_node = TestNode::start("file");
    let stored = block("one");
    let rejected = block("two");
    let open = |token: &str| tokio::task::block_in_place(|| test_node.open(token));
    let reader = open(READ_TOKEN).unwrap();
    let writer = open(WRITE_TOKEN).unwrap();
    let admin = open(ADMIN_TOKEN).unwrap();

    writer.put(&stored).await.unwrap();
    writer.put_name("n/a", &stored.cid).await.unwrap();
    assert_eq!(reader.get(&stored.cid, None).await.unwrap(), stored.data);
    assert!(reader.capabilities().read_only && !writer.capabilities().read_only);
    assert!(!writer.capabilities().delete && admin.capabilities().delete);

    for refused in [
        reader.put(&rejected).await,
        reader.put_name("n/b", &rejected.cid).await,
        writer.delete(&stored.cid).await,
        writer.delete_name("n/a").await,
    ] {
        assert_eq!(refused.unwrap_err().kind, ErrorKind::Denied);
    }

    let stranger = open("stranger-0123456789").err().unwrap();
    assert_eq!(stranger.kind, ErrorKind::Denied, "{stranger}");
    assert!(!stranger.message.contains("stranger-"), "{stranger}");

    admin.delete_name("n/a").await.unwrap();
    admin.delete(&stored.cid).await.unwrap();

    let health = test_node.http_get("/health", "", None).await;
    assert_eq!(health.status(), 200);

    let unknown_route = test_node.http_get("/v1/other", ADMIN_TOKEN, None).await;
    assert_eq!(unknown_route.status(), 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn node_rejects_cid_mismatch_and_wrong_store() {
    let test_node = TestNode::start("file");
    let admin = tokio::task::block_in_place(|| test_node.open(ADMIN_TOKEN)).unwrap();

    let wrong = Block { cid: block("one").cid, data: block("two").data };
    let refused = admin.put_many(&[block("three"), wrong.clone()]).await.unwrap_err();
    assert_eq!(refused.kind, ErrorKind::Corrupt, "{refused}");

    let presence = admin.presence(&[block("three").cid, wrong.cid]).await.unwrap();
    assert_eq!(presence, [crate::Presence::Absent; 2]);

    // Serve a different store at the same address.
    let port = test_node.port;
    let marker_path = test_node.dir.path().join("store/cairn-backend.json");
    let text = std::fs::read_to_string(&marker_path).unwrap();
    assert!(text.contains(&admin.id().unwrap().to_string()), "{text}");
    drop(test_node);

    let dir = tempfile::tempdir().unwrap();
    let other = node_over(&format!("file://{}/store", dir.path().display()));
    let listener = loop {
        match TcpListener::bind(("127.0.0.1", port)) {
            Ok(listener) => break listener,
            Err(_) => tokio::task::yield_now().await,
        }
    };
    let server = axum_server::from_tcp(listener).unwrap().http1_only();
    let serving = tokio::spawn(async move { server.serve(other.into_make_service()).await });

    // Retry until the connections to the old server have closed.
    let mut last_error = String::new();
    for _ in 0..100 {
        let error = admin.presence(&[block("one").cid]).await.unwrap_err();
        last_error = error.message;
        if error.kind == ErrorKind::Unavailable && last_error.contains("not the store") {
            break;
        }
    }
    assert!(last_error.contains("not the store"), "{last_error}");
    serving.abort();
}

/// Encodes two dag-pb links.
fn encode_links(names: [&str; 2], cids: [Cid; 2], sizes: [u64; 2]) -> Vec<u8> {
    let mut encoded = Vec::new();
    for ((name, cid), size) in names.into_iter().zip(cids).zip(sizes) {
        let bytes = cid.to_bytes();
        let mut link = vec![0x0a, bytes.len() as u8];
        link.extend(bytes);
        link.extend([0x12, name.len() as u8]);
        link.extend(name.bytes());
        link.extend([0x18, size as u8]);

        encoded.extend([0x12, link.len() as u8]);
        encoded.extend(link);
    }

    encoded
}

/// Builds a dag-pb node from its encoded links and its data field.
fn dag_pb_node(links: Vec<u8>, data: &[u8]) -> Block {
    let mut bytes = links;
    bytes.extend([0x0a, data.len() as u8]);
    bytes.extend(data);

    let data = Bytes::from(bytes);
    Block { cid: cid::v1(cid::DAG_PB, &cid::sha256(&data)), data }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn gateway_follows_the_trustless_specification() {
    let test_node = TestNode::start("car");
    let admin = tokio::task::block_in_place(|| test_node.open(ADMIN_TOKEN)).unwrap();

    // Build a directory that contains a file with two leaves.
    let leaves = [block("hello "), block("world")];
    let leaf_links = encode_links(["", ""], [leaves[0].cid, leaves[1].cid], [6, 5]);
    // A `UnixFS` file of 11 bytes, in parts of 6 and 5.
    let file_message = [0x08, 0x02, 0x18, 11, 0x20, 6, 0x20, 5];
    let directory_message = [0x08, 0x01];
    let file = dag_pb_node(leaf_links, &file_message);
    let other = block("other");
    let folder =
        dag_pb_node(encode_links(["a", "b"], [file.cid, other.cid], [60, 5]), &directory_message);
    let all_blocks =
        [leaves[0].clone(), leaves[1].clone(), file.clone(), other.clone(), folder.clone()];
    admin.put_many(&all_blocks).await.unwrap();

    let raw =
        test_node.http_get(&format!("/ipfs/{}?format=raw", leaves[0].cid), READ_TOKEN, None).await;
    assert_eq!(raw.status(), 200);
    assert_eq!(raw.headers()["content-type"], wire::RAW);
    assert_eq!(raw.headers()["etag"], format!("\"{}.raw\"", leaves[0].cid));
    assert!(raw.headers()["cache-control"].to_str().unwrap().contains("immutable"));
    assert_eq!(raw.bytes().await.unwrap(), leaves[0].data);

    let path = format!("/ipfs/{}?format=raw", other.cid);
    let partial = test_node.http_get(&path, READ_TOKEN, Some("bytes=1-2")).await;
    assert_eq!(
        (partial.status().as_u16(), partial.headers()["content-range"].clone()),
        (206, HeaderValue::from_static("bytes 1-2/5"))
    );
    assert_eq!(partial.bytes().await.unwrap(), "th");
    assert_eq!(test_node.http_get(&path, READ_TOKEN, Some("bytes=9-")).await.status(), 416);

    // Lookup by path, then invalid requests.
    let by_path =
        test_node.http_get(&format!("/ipfs/{}/b?format=raw", folder.cid), READ_TOKEN, None).await;
    assert_eq!(by_path.bytes().await.unwrap(), other.data);

    for (path, status) in [
        (format!("/ipfs/{}/c?format=raw", folder.cid), 404),
        (format!("/ipfs/{}?format=raw", block("absent").cid), 404),
        ("/ipfs/nothing?format=raw".to_owned(), 400),
        (format!("/ipfs/{}", folder.cid), 406),
        (format!("/ipfs/{}?format=car&dag-scope=half", folder.cid), 400),
        (format!("/ipfs/{}/a?format=car&entity-bytes=4", folder.cid), 400),
        (format!("/ipfs/{}/a?format=car&entity-bytes=11:*", folder.cid), 400),
        (format!("/ipfs/{}/a?format=car&entity-bytes=0:-12", folder.cid), 400),
    ] {
        assert_eq!(test_node.http_get(&path, READ_TOKEN, None).await.status(), status, "{path}");
    }

    let cids = |blocks: &[&Block]| blocks.iter().map(|block| block.cid).collect::<Vec<_>>();
    for (path, expected) in [
        ("", vec![&folder, &file, &leaves[0], &leaves[1], &other]),
        ("&dag-scope=entity", vec![&folder]),
        ("&dag-scope=block", vec![&folder]),
        ("/a", vec![&folder, &file, &leaves[0], &leaves[1]]),
        ("/a&dag-scope=entity", vec![&folder, &file, &leaves[0], &leaves[1]]),
        ("/a&dag-scope=block", vec![&folder, &file]),
        ("/b", vec![&folder, &other]),
        // Byte ranges of a file whose first leaf has six bytes.
        ("/a&entity-bytes=0:5", vec![&folder, &file, &leaves[0]]),
        ("/a&entity-bytes=5:6", vec![&folder, &file, &leaves[0], &leaves[1]]),
        ("/a&entity-bytes=6:*", vec![&folder, &file, &leaves[1]]),
        ("/a&entity-bytes=-5:*", vec![&folder, &file, &leaves[1]]),
        ("/a&entity-bytes=-99:0", vec![&folder, &file, &leaves[0]]),
        ("/a&entity-bytes=0:-6", vec![&folder, &file, &leaves[0]]),
        ("/a&entity-bytes=0:99", vec![&folder, &file, &leaves[0], &leaves[1]]),
        ("/a&entity-bytes=7:3", vec![&folder, &file]),
        ("/a&dag-scope=all&entity-bytes=10:10", vec![&folder, &file, &leaves[1]]),
        ("/b&entity-bytes=1:2", vec![&folder, &other]),
        ("&entity-bytes=1:2", vec![&folder]),
    ] {
        let (path, parameters) = match path.split_once('&') {
            Some((path, parameters)) => (path, format!("&{parameters}")),
            None => (path, String::new()),
        };
        let end_of_path = expected[usize::from(!path.is_empty())].cid;
        let path = format!("/ipfs/{}{path}?format=car{parameters}", folder.cid);
        let car = test_node.http_get(&path, READ_TOKEN, None).await;
        assert!(car.headers()["content-type"].to_str().unwrap().starts_with(wire::CAR));

        let bytes = car.bytes().await.unwrap();
        let mut reader = cairnfs_base::content::car::CarReader::new(&bytes[..]).unwrap();
        assert_eq!(reader.header_of().roots, [end_of_path]);

        let mut found = Vec::new();
        while let Some(section) = reader.next_section().unwrap() {
            found.push(section.cid);
        }
        assert_eq!(found, cids(&expected), "{path}");
    }

    // A missing block aborts the connection, so a truncated CAR cannot pass as complete.
    admin.delete(&leaves[1].cid).await.unwrap();
    let truncated =
        test_node.http_get(&format!("/ipfs/{}?format=car", folder.cid), READ_TOKEN, None).await;
    assert_eq!(truncated.status(), 200);
    assert!(truncated.bytes().await.is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn sharded_lookup_reads_only_shards_on_its_path() {
    use cairnfs_base::content::{DirectoryEntry, Link, Profile, build_directory};

    let test_node = TestNode::start("file");
    let admin = tokio::task::block_in_place(|| test_node.open(ADMIN_TOKEN)).unwrap();
    let leaf = block("leaf");
    let entry = |n: u32| DirectoryEntry {
        name: format!("a rather long name, so that there are shards: {n:08}"),
        link: Link { cid: leaf.cid, size: 4, tsize: 4 },
    };
    let entries: Vec<DirectoryEntry> = (0..4000).map(entry).collect();

    let mut shards = Vec::new();
    let root = build_directory(&Profile::UNIXFS_V1_2025, entries, &mut |cid, data| {
        shards.push(Block { cid, data });
        Ok(())
    });
    let root = root.unwrap().cid;
    assert!(shards.len() > 100, "{}", shards.len());
    admin.put_many(&shards).await.unwrap();
    admin.put(&leaf).await.unwrap();

    let path = format!("/ipfs/{root}/{}?format=car", entry(1234).name.replace(' ', "%20"));
    let sections = async |path: &str| {
        let car = test_node.http_get(path, READ_TOKEN, None).await;
        assert_eq!(car.status(), 200, "{path}");
        let bytes = car.bytes().await.unwrap();
        let mut reader = cairnfs_base::content::car::CarReader::new(&bytes[..]).unwrap();
        let mut found = Vec::new();
        while let Some(section) = reader.next_section().unwrap() {
            found.push(section.cid);
        }
        found
    };

    let blocks_on_path = sections(&path).await;
    assert_eq!((blocks_on_path[0], *blocks_on_path.last().unwrap()), (root, leaf.cid));

    // The lookup must not need any other shard.
    let others: Vec<Cid> =
        shards.iter().map(|shard| shard.cid).filter(|id| !blocks_on_path.contains(id)).collect();
    assert!(others.len() > 90, "{}", others.len());
    admin.delete_many(&others).await.unwrap();
    assert_eq!(sections(&path).await, blocks_on_path);
    assert_eq!(
        test_node.http_get(&format!("/ipfs/{root}/x?format=raw"), READ_TOKEN, None).await.status(),
        404
    );

    // A block that is linked twice is repeated only with `car-dups=y`.
    let twice = ["one", "two"].map(|name| DirectoryEntry { name: name.into(), ..entry(0) });
    let mut node = Vec::new();
    let folder = build_directory(&Profile::UNIXFS_V1_2025, twice.to_vec(), &mut |cid, data| {
        node.push(Block { cid, data });
        Ok(())
    });
    let folder = folder.unwrap().cid;
    admin.put_many(&node).await.unwrap();

    let path = format!("/ipfs/{folder}?format=car");
    assert_eq!(sections(&path).await, [folder, leaf.cid]);
    assert_eq!(sections(&format!("{path}&car-dups=y")).await, [folder, leaf.cid, leaf.cid]);
}

#[test]
fn node_refuses_store_without_id_and_insecure_listener() {
    let memory = Arc::new(MemoryBackend::new("m"));
    let refused = Node::new(memory).err().unwrap();
    assert_eq!(refused.kind, ErrorKind::Unsupported);

    let dir = tempfile::tempdir().unwrap();
    let spec = BackendSpec::parse(&format!("file://{}/s", dir.path().display()), &[]).unwrap();
    let store = open(&spec, true).unwrap();
    let options =
        Serve { listen: "0.0.0.0:0".parse().unwrap(), tls: None, tokens: None, insecure: false };
    let error = serve(Arc::clone(&store), &options, |_| panic!("the node should refuse to start"))
        .unwrap_err();
    assert!(error.message.contains("--tokens"), "{error}");

    let tokens = Some(dir.path().join("tokens"));
    let error =
        serve(store, &Serve { tokens, ..options }, |_| panic!("the node should refuse to start"))
            .unwrap_err();
    assert!(error.message.contains("--cert"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn journal_segments_are_created_once_and_trimmed_by_admins() {
    let test_node = TestNode::start("file");
    let backends = [READ_TOKEN, WRITE_TOKEN, ADMIN_TOKEN]
        .map(|token| tokio::task::block_in_place(|| test_node.open(token)).unwrap());
    let [reader, writer, admin] = backends.each_ref().map(|backend| backend.journal().unwrap());
    assert!(admin.takes_records() && !writer.takes_records());

    assert!(writer.create_segment("a.1", "first".into()).await.unwrap());
    assert!(!admin.create_segment("a.1", "second".into()).await.unwrap());
    assert!(reader.create_segment("a.2", "third".into()).await.is_err());
    assert_eq!(reader.list_segments().await.unwrap(), [("a.1".to_owned(), 5)]);
    assert_eq!(reader.read_segment("a.1", 5).await.unwrap().unwrap(), "first");
    assert_eq!(
        test_node.http_get("/v1/journal/..%2Fmarker?length=9", ADMIN_TOKEN, None).await.status(),
        400
    );
    assert!(admin.delete_segments(&["../marker".to_owned()]).await.is_err());

    let names = ["a.1".to_owned()];
    assert!(writer.delete_segments(&names).await.is_err());
    admin.delete_segments(&names).await.unwrap();
    assert_eq!(reader.read_segment("a.1", 5).await.unwrap(), None);
}
