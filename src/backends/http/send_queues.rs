//! Reports the progress of uploads from the kernel's TCP send queues.
//!
//! The HTTP client cannot tell how far an upload is. It hands megabytes to the kernel at once, and
//! a slow line then takes minutes to carry them.
//!
//! Each connection therefore registers its ports when it opens. While an upload waits for its
//! response, the kernel's socket tables are sampled, and a change in the number of unacknowledged
//! bytes counts as progress.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use cairnfs_base::runtime::progress::{self, Transfer};
use http_body::Body as _;
use hyper_util::client::legacy::connect::{Connection, HttpInfo};
use parking_lot::Mutex;
use reqwest::{ClientBuilder, RequestBuilder, Response};
use tokio::time::Instant;
use tower::util::MapResponseLayer;

use super::lost_requests;

/// The time between two samples of the send queues. A request that is answered sooner is never
/// sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Only requests with at least this body size get progress from the queues. A smaller request must
/// not stay alive because other uploads are moving.
const MIN_BODY_BYTES: u64 = 64 << 10;
const SOCKET_TABLES: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];
/// The column of a socket table that has the socket's inode number, counting from 0.
const INODE_COLUMN: usize = 9;
/// A queue of another process counts as an upload from this size on. Fewer bytes may be a request
/// without a body.
const MIN_QUEUED_BYTES: u64 = 4 << 10;

/// The ports that identify a connection.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
struct Ports {
    local: u16,
    remote: u16,
}

/// The most recent sample of the send queues.
#[derive(Default)]
struct Samples {
    /// The unacknowledged bytes of each connection. Closed ones are dropped at the next sample, and
    /// until then the range of ports bounds their number.
    queued: HashMap<Ports, u64>,
    sampled_at: Option<Instant>,
    /// When a sample last found that a queue had moved.
    moved_at: Option<Instant>,
}

/// Watches the send queues of the connections that one backend's clients have opened.
#[derive(Clone, Default)]
pub(crate) struct SendQueues {
    samples: Arc<Mutex<Samples>>,
}

impl SendQueues {
    /// Makes a client register its connections here.
    pub fn attach(&self, builder: ClientBuilder) -> ClientBuilder {
        let queues = self.clone();
        let register = move |connection| queues.register(connection);
        builder.connector_layer(MapResponseLayer::new(register))
    }

    fn register<C: Connection>(&self, connection: C) -> C {
        let mut extensions = http::Extensions::new();
        connection.connected().get_extras(&mut extensions);
        if let Some(info) = extensions.get::<HttpInfo>() {
            let ports =
                Ports { local: info.local_addr().port(), remote: info.remote_addr().port() };
            self.samples.lock().queued.insert(ports, 0);
        }
        connection
    }

    /// Sends a request of an attached client. Which connection it uses is unknown, so an upload
    /// counts as progressing while any of the queues moves.
    pub async fn send(&self, request: RequestBuilder) -> reqwest::Result<Response> {
        let (client, request) = request.build_split();
        let request = request?;
        let is_upload = request.body().is_some_and(|body| {
            body.size_hint().exact().is_none_or(|bytes| bytes >= MIN_BODY_BYTES)
        });
        let _transfer = Transfer::begin();
        tokio::select! {
            biased;
            response = lost_requests::execute(&client, request) => response,
            never = self.report_progress(), if is_upload => match never {},
        }
    }

    /// Reports progress whenever a queue has moved, until the future is dropped.
    async fn report_progress(&self) -> std::convert::Infallible {
        let mut last_reported = Some(Instant::now());
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            self.sample_if_due().await;
            let moved_at = self.samples.lock().moved_at;
            if moved_at > last_reported {
                last_reported = moved_at;
                progress::report();
            }
        }
    }

    /// Samples the queues, unless another upload has done so within the last half interval.
    async fn sample_if_due(&self) {
        let watched: Vec<Ports> = {
            let mut samples = self.samples.lock();
            if let Some(sampled_at) = samples.sampled_at
                && sampled_at.elapsed() < SAMPLE_INTERVAL / 2
            {
                return;
            }
            samples.sampled_at = Some(Instant::now());
            samples.queued.keys().copied().collect()
        };

        let mut queue_sizes = HashMap::new();
        for path in SOCKET_TABLES {
            match tokio::fs::read_to_string(path).await {
                Ok(table) => queue_sizes.extend(table.lines().filter_map(parse_row)),
                // A kernel without IPv6 lacks the second table.
                Err(error) => tracing::debug!(path, %error, "cannot read the send queues"),
            }
        }
        self.samples.lock().update(&watched, &queue_sizes);
    }
}

impl Samples {
    /// Stores the queue sizes of the `watched` connections, and notes any movement.
    fn update(&mut self, watched: &[Ports], queue_sizes: &HashMap<Ports, u64>) {
        for ports in watched {
            let Some(&bytes) = queue_sizes.get(ports) else {
                // The table is not read atomically, and can skip a connection that is still busy.
                if self.queued.remove(ports).is_some_and(|previous| previous > 0) {
                    self.queued.insert(*ports, 0);
                }
                continue;
            };
            if self.queued.insert(*ports, bytes).is_some_and(|previous| previous != bytes) {
                self.moved_at = Some(Instant::now());
            }
        }
    }
}

/// Reports progress while a send queue of the child process `pid` moves.
pub(crate) async fn report_uploads_of(pid: u32) -> std::convert::Infallible {
    let mut previous = HashMap::new();
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        let sample = tokio::task::spawn_blocking(move || busy_queues_of(pid)).await;
        match sample.map_err(std::io::Error::other).flatten() {
            Ok(current) if current != previous => {
                progress::report();
                previous = current;
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(pid, %error, "cannot read the send queues"),
        }
    }
}

/// Returns the unacknowledged bytes of the connections of a process that carry an upload.
fn busy_queues_of(pid: u32) -> std::io::Result<HashMap<Ports, u64>> {
    // A descriptor may be closed at any time, and a kernel without IPv6 lacks the second table.
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd"))?.flatten();
    let targets: HashSet<PathBuf> =
        descriptors.filter_map(|entry| std::fs::read_link(entry.path()).ok()).collect();
    let is_owned = |row: &&str| {
        let inode = row.split_whitespace().nth(INODE_COLUMN).unwrap_or_default();
        targets.contains(Path::new(&format!("socket:[{inode}]")))
    };

    let mut queues = HashMap::new();
    for table in SOCKET_TABLES.into_iter().filter_map(|path| std::fs::read_to_string(path).ok()) {
        let rows = table.lines().filter(is_owned).filter_map(parse_row);
        queues.extend(rows.filter(|(_, bytes)| *bytes >= MIN_QUEUED_BYTES));
    }
    Ok(queues)
}

/// Parses a row such as `0: 0100007F:A1B2 0100007F:2328 01 00001000:00000000 …` (`proc_net(5)`).
fn parse_row(row: &str) -> Option<(Ports, u64)> {
    let mut fields = row.split_whitespace().skip(1);
    let local = parse_port(fields.next()?)?;
    let remote = parse_port(fields.next()?)?;
    let _state = fields.next()?;
    let (queued, _received) = fields.next()?.split_once(':')?;
    Some((Ports { local, remote }, u64::from_str_radix(queued, 16).ok()?))
}

/// Parses the port of an address such as `0100007F:A1B2`.
fn parse_port(address: &str) -> Option<u16> {
    let (_, port) = address.rsplit_once(':')?;
    u16::from_str_radix(port, 16).ok()
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::http::client;

    #[tokio::test]
    async fn upload_that_the_server_stops_reading_times_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}/", listener.local_addr().unwrap());
        let queues = SendQueues::default();
        let client = queues.attach(client::builder(None, true).unwrap()).build().unwrap();
        let upload = queues.send(client.put(url).body(vec![0; 32 << 20]));
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.read_exact(&mut [0; 1000]).await.unwrap();
            stream
        };

        let watched = progress::unless_stalled(3 * SAMPLE_INTERVAL, None, upload);
        let (response, _stream) = tokio::join!(watched, server);
        assert!(response.is_none());
        assert!(queues.samples.lock().queued.values().any(|bytes| *bytes > 0));
    }
}
