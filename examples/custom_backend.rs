//! Adds a backend kind, `logged:///path`, which stores blocks in a directory and logs each put.
//! Checks it with the conformance suite, then creates a volume on it, deletes the volume and
//! recovers it from the backend.
//! Usage: `custom_backend DIR`

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::ensure;
use async_trait::async_trait;
use bytes::Bytes;
use cairnfs::backends::{
    self, Backend, BackendConfig, BackendError, BackendKind, BackendSpec, Capabilities, DirBackend,
    ListPage, OpenContext, Presence, Setting, Usage, conformance,
};
use cairnfs::{Block, Cid, CreateOptions, LocalChange, RecoverOptions, Volume, VolumeMode};
use url::Url;
use uuid::Uuid;

/// The descriptor, from which Cairn derives URL validation, help and the dashboard's form.
static KIND: BackendKind =
    BackendKind::new("logged", &[("logged", "Logged")], "logged:///path", parse)
        .with_title("Logged directory", "A directory that logs every stored block.")
        .with_address("Directory", "/mnt/disk-b/cairn")
        .with_settings(&[Setting::new("verbose", "Log each put", "1")]);

/// A parsed `logged://` URL.
struct LoggedConfig {
    path: PathBuf,
    verbose: bool,
}

fn parse(url: &Url) -> Result<Box<dyn BackendConfig>, String> {
    let path = url.to_file_path().map_err(|()| "write logged:///absolute/path")?;
    Ok(Box::new(LoggedConfig { path, verbose: false }))
}

impl BackendConfig for LoggedConfig {
    fn set(&mut self, key: &str, value: &str) -> Option<Result<(), String>> {
        match (key, value) {
            ("verbose", "0" | "1") => {
                self.verbose = value == "1";
                Some(Ok(()))
            }
            ("verbose", _) => Some(Err(format!("verbose={value}: write 1 or 0"))),
            _ => None,
        }
    }
    fn default_id(&self) -> String {
        "logged".to_owned()
    }
    fn is_same_storage(&self, other: &dyn BackendConfig) -> bool {
        self.local_path() == other.local_path()
    }
    fn remote_host(&self) -> Option<String> {
        None
    }
    fn local_path(&self) -> Option<&Path> {
        Some(&self.path)
    }
    fn open(self: Box<Self>, context: OpenContext<'_>) -> Result<Arc<dyn Backend>, BackendError> {
        let inner = DirBackend::open(&self.path, context.options, context.create)?;
        Ok(Arc::new(Logged { inner, verbose: self.verbose }))
    }
}

/// The open backend.
struct Logged {
    inner: DirBackend,
    verbose: bool,
}

#[async_trait]
impl Backend for Logged {
    fn kind(&self) -> &'static str {
        "logged"
    }
    fn location(&self) -> String {
        self.inner.location()
    }
    fn id(&self) -> Option<Uuid> {
        Backend::id(&self.inner)
    }
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }
    async fn put(&self, block: &Block) -> Result<(), BackendError> {
        if self.verbose {
            println!("put {} ({} bytes)", block.cid, block.data.len());
        }
        self.inner.put(block).await
    }
    async fn get(&self, cid: &Cid, range: Option<Range<u64>>) -> Result<Bytes, BackendError> {
        self.inner.get(cid, range).await
    }
    async fn presence(&self, cids: &[Cid]) -> Result<Vec<Presence>, BackendError> {
        self.inner.presence(cids).await
    }
    async fn delete(&self, cid: &Cid) -> Result<(), BackendError> {
        self.inner.delete(cid).await
    }
    async fn list(&self, from: Option<&str>, limit: usize) -> Result<ListPage, BackendError> {
        self.inner.list(from, limit).await
    }
    async fn put_name(&self, name: &str, cid: &Cid) -> Result<(), BackendError> {
        self.inner.put_name(name, cid).await
    }
    async fn names(&self, prefix: &str) -> Result<Vec<(String, Cid)>, BackendError> {
        self.inner.names(prefix).await
    }
    async fn delete_name(&self, name: &str) -> Result<(), BackendError> {
        self.inner.delete_name(name).await
    }
    async fn usage(&self) -> Result<Usage, BackendError> {
        self.inner.usage().await
    }
    async fn probe(&self) -> Result<(), BackendError> {
        self.inner.probe().await
    }
}

fn url_of(path: &Path) -> String {
    format!("logged://{}", path.display())
}

/// Runs the conformance suite, which needs a new, empty backend for each check.
#[tokio::main(flavor = "multi_thread", worker_threads = 2)]
async fn check_conformance(dir: &Path) -> anyhow::Result<()> {
    let count = AtomicU32::new(0);
    #[expect(clippy::expect_used, reason = "the suite's factory cannot return an error")]
    let empty = || {
        let path = dir.join(count.fetch_add(1, Ordering::Relaxed).to_string());
        let spec = BackendSpec::parse(&url_of(&path), &[]).expect("the URL is valid");
        std::future::ready(backends::open(&spec, true).expect("the directory can be created"))
    };
    conformance::run(empty).await.map_err(anyhow::Error::msg)
}

fn main() -> anyhow::Result<()> {
    let dir = std::path::absolute(std::env::args_os().nth(1).unwrap_or_else(|| "example".into()))?;
    // Every process that uses the kind registers it before it opens a volume.
    backends::register(&KIND)?;

    let scratch = tempfile::tempdir()?;
    check_conformance(scratch.path())?;
    println!("the conformance suite passes");

    let url = format!("{}?domain=second&verbose=1", url_of(&dir.join("backend")));
    let original = dir.join("volume");
    let options = CreateOptions {
        policy: "min=1,target=2".parse()?,
        ..CreateOptions::new(vec![url.clone()])
    };
    Volume::create(&original, &options)?;
    let volume = Volume::open(&original, &VolumeMode::default())?;
    let text = "stored by a custom backend\n".repeat(1000);
    volume.write_file("hello.txt", text.as_bytes())?;
    let is_replicated = volume.drain(Some(Duration::from_mins(1)), &mut |_| {})?;
    volume.close()?;
    ensure!(is_replicated, "the file was not replicated in time");

    std::fs::remove_dir_all(&original)?;

    let recovered = dir.join("recovered");
    let options = RecoverOptions { from: url, volume_id: None, local: LocalChange::default() };
    Volume::recover(&recovered, &options)?;
    let volume = Volume::open(&recovered, &VolumeMode::default())?;
    let data = volume.read_file("hello.txt")?;
    volume.close()?;
    ensure!(data == text.as_bytes(), "the recovered file differs");
    println!("recovered hello.txt ({} bytes) from the custom backend", data.len());
    Ok(())
}
