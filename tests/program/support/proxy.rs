//! A fault-injecting HTTP proxy, and a backend wrapper that retries through its faults.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use async_trait::async_trait;
use cairnfs_backends::wrap::{Around, Attempt, Timeout, Wrapped};
use cairnfs_backends::{Backend, BackendError, BackendSpec, Operation, open};

/// One in this many requests gets a fault. The same request never gets a second one, so an
/// operation with many requests succeeds after enough retries.
const FAULT_INTERVAL: u64 = 13;
/// One in this many responses has a bit flipped.
const FLIP_INTERVAL: u64 = 5;
/// One in this many faults is a hang, which uses up the whole deadline. The fault at offset
/// `DRIPPING` in each cycle is a response too slow to finish in time.
const SILENT: u64 = 100;
const DRIPPING: u64 = 20;
/// Delay between the bytes of a slow response.
const DRIP: Duration = Duration::from_millis(500);
/// Timeout for a backend call, many times what the slowest call takes on a loaded machine.
const DEADLINE: Duration = Duration::from_secs(10);
/// Read timeout of the proxy's sockets.
const PATIENCE: Duration = Duration::from_mins(1);

/// A fault injected into one request.
#[derive(Debug, Clone, Copy)]
enum Fault {
    /// Close the connection without forwarding the request.
    Reset,
    /// Forward the request, then close the connection without a response.
    Swallowed,
    /// Forward the request, then send only half of the response.
    Half,
    /// Respond with this status without forwarding the request.
    Status(u16),
    /// Send nothing until the client gives up.
    Silence,
    /// Forward the request, then send the response one byte at a time until the client gives up.
    Drip,
    /// Flip one bit of the response body.
    Flip,
}

impl Fault {
    const QUICK: [Self; 6] = [
        Self::Reset,
        Self::Swallowed,
        Self::Status(503),
        Self::Half,
        Self::Status(500),
        Self::Status(429),
    ];
}

/// Request counters and fault-injection state.
#[derive(Default)]
struct ProxyState {
    asked: u64,
    harmed: BTreeSet<u64>,
    /// Requests by method.
    methods: BTreeMap<String, u64>,
    traffic: Traffic,
    mode: Mode,
    /// Port of an alternative server for listings. `listed` counts the requests sent there.
    listings: Option<u16>,
    listed: u64,
}

/// Requests, and bytes in each direction, headers included.
#[derive(Debug, Clone, Copy, Default)]
pub struct Traffic {
    pub requests: u64,
    pub up: usize,
    pub down: usize,
}

/// Selects which faults the proxy injects.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Mode {
    /// Cycle through the kinds of [`Fault`].
    #[default]
    Fault,
    /// Like `Fault`, with as many faults, but at varying intervals.
    Irregular,
    /// Only count requests.
    Count,
    /// Flip a bit in some responses.
    Flip,
}

impl ProxyState {
    fn fault(&mut self, request: &Request) -> Option<Fault> {
        self.asked += 1;
        self.traffic.requests += 1;
        self.traffic.up += request.data.len();
        *self.methods.entry(request.method.clone()).or_default() += 1;

        let due = match self.mode {
            Mode::Fault => self.asked.is_multiple_of(FAULT_INTERVAL),
            Mode::Irregular => fastrand::Rng::with_seed(self.asked).u64(..FAULT_INTERVAL) == 0,
            Mode::Count => false,
            Mode::Flip => self.asked.is_multiple_of(FLIP_INTERVAL),
        };
        if !due || !self.harmed.insert(request.print) {
            return None;
        }
        if self.mode == Mode::Flip {
            return Some(Fault::Flip);
        }

        let number = self.harmed.len() as u64;
        let quick = Fault::QUICK[(number % Fault::QUICK.len() as u64) as usize];
        Some(match number % SILENT {
            0 => Fault::Silence,
            DRIPPING => Fault::Drip,
            _ => quick,
        })
    }
}

/// A running proxy, stopped on drop.
pub struct Proxy {
    port: u16,
    counts: Arc<Mutex<ProxyState>>,
    ended: Arc<AtomicBool>,
    listener: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Starts a fault-injecting proxy for the server on loopback port `server`.
    pub fn start(server: u16) -> Self {
        Self::start_with(server, Mode::Fault)
    }

    /// Like [`Self::start`], for a client whose retries send different requests. At a fixed
    /// interval, every attempt could fail at the same step.
    pub fn irregular(server: u16) -> Self {
        Self::start_with(server, Mode::Irregular)
    }

    /// Starts a proxy that only counts requests.
    pub fn counting(server: u16) -> Self {
        Self::start_with(server, Mode::Count)
    }

    /// Enables or disables bit flips.
    pub fn flip(&self, flips: bool) {
        self.counts.lock().unwrap().mode = if flips { Mode::Flip } else { Mode::Count };
    }

    /// Redirects S3 listing requests to the server on another port, or stops doing so.
    pub fn list_from(&self, server: Option<u16>) {
        self.counts.lock().unwrap().listings = server;
    }

    /// Returns the number of redirected listing requests.
    pub fn listed(&self) -> u64 {
        self.counts.lock().unwrap().listed
    }

    /// Returns the number of requests so far, by method.
    pub fn methods(&self) -> BTreeMap<String, u64> {
        self.counts.lock().unwrap().methods.clone()
    }

    /// Returns the traffic while `work` runs.
    pub fn measure(&self, work: impl FnOnce()) -> Traffic {
        self.counts.lock().unwrap().traffic = Traffic::default();
        work();
        let traffic = self.counts.lock().unwrap().traffic;
        eprintln!("{traffic:?}");
        traffic
    }

    fn start_with(server: u16, mode: Mode) -> Self {
        let socket = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = socket.local_addr().unwrap().port();
        let counts = Arc::<Mutex<ProxyState>>::default();
        let ended = Arc::<AtomicBool>::default();
        counts.lock().unwrap().mode = mode;

        let seen = Arc::clone(&counts);
        let end = Arc::clone(&ended);
        let listen = move || {
            for client in socket.incoming().map_while(Result::ok) {
                if end.load(Ordering::Acquire) {
                    return;
                }
                let seen = Arc::clone(&seen);
                // Ignore errors from clients that disconnect mid-request.
                std::thread::spawn(move || serve(client, server, &seen).unwrap_or_default());
            }
        };
        let listener = Some(std::thread::spawn(listen));
        Self { port, counts, ended, listener }
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the number of requests that had a fault injected.
    pub fn harmed(&self) -> usize {
        self.counts.lock().unwrap().harmed.len()
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Release);
        // Wake the listener, which is blocked in accept.
        drop(TcpStream::connect(("127.0.0.1", self.port)));
        if let Some(listener) = self.listener.take() {
            listener.join().unwrap();
        }
    }
}

/// Retries temporary errors as the replication queue would, up to [`ATTEMPTS_MAX`] attempts.
struct RetryTemporary;

/// A call aborts at its first failure and each of its requests can fail once, so a call with
/// hundreds of requests may need as many attempts.
const ATTEMPTS_MAX: usize = 1000;

#[async_trait]
impl Around for RetryTemporary {
    async fn around<T: Send + 'static>(
        &self,
        operation: Operation,
        _: u64,
        attempt: Attempt<'_, T>,
    ) -> Result<T, BackendError> {
        let mut tries = 1;
        loop {
            match attempt().await {
                Err(error) if error.is_temporary() && tries < ATTEMPTS_MAX => {
                    eprintln!("{}: {error}", operation.as_str());
                }
                other => return other,
            }
            tries += 1;
        }
    }
}

/// Opens a backend that applies a timeout to each call and retries temporary errors.
pub fn open_with_retries(spec: &BackendSpec) -> Arc<dyn Backend> {
    let mut opened = open(spec, true);
    for _ in 1..ATTEMPTS_MAX {
        match opened {
            Err(error) if error.is_temporary() => opened = open(spec, true),
            other => {
                opened = other;
                break;
            }
        }
    }

    let timed = Wrapped::new(opened.unwrap(), Timeout::new(DEADLINE));
    Arc::new(Wrapped::new(Arc::new(timed), RetryTemporary))
}

/// Proxies a single request. The server is asked to close the connection after responding.
fn serve(mut client: TcpStream, server: u16, counts: &Mutex<ProxyState>) -> io::Result<()> {
    client.set_read_timeout(Some(PATIENCE))?;
    let request = Request::read(&mut client)?;
    let (fault, server) = {
        let mut counts = counts.lock().unwrap();
        let other = counts.listings.filter(|_| request.lists);
        counts.listed += u64::from(other.is_some());
        (counts.fault(&request), other.unwrap_or(server))
    };

    match fault {
        Some(Fault::Reset) => return Ok(()),
        Some(Fault::Silence) => {
            // Block until the client disconnects.
            return client.read(&mut [0]).map(drop);
        }
        Some(Fault::Status(status)) => {
            return client.write_all(
                format!("HTTP/1.1 {status} no\r\nconnection: close\r\ncontent-length: 0\r\n\r\n")
                    .as_bytes(),
            );
        }
        Some(Fault::Swallowed | Fault::Half | Fault::Drip | Fault::Flip) | None => {}
    }

    let mut upstream = TcpStream::connect(("127.0.0.1", server))?;
    upstream.set_read_timeout(Some(PATIENCE))?;
    let mut answer = Vec::new();

    // The server may reject the request and close the connection before reading all of it.
    let sent = upstream.write_all(&request.data);
    match upstream.read_to_end(&mut answer) {
        Err(error) if answer.is_empty() => return Err(error),
        _ => {}
    }

    if answer.is_empty() {
        return sent;
    }

    counts.lock().unwrap().traffic.down += answer.len();
    match fault {
        Some(Fault::Swallowed) => Ok(()),
        Some(Fault::Half) => client.write_all(&answer[..answer.len() / 2]),
        Some(Fault::Drip) => {
            client.set_read_timeout(Some(DRIP))?;
            for byte in answer {
                client.write_all(&[byte])?;
                // The client sends nothing more, so this read either times out or sees a
                // disconnect.
                match client.read(&mut [0]) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                    other => return other.map(drop),
                }
            }

            Ok(())
        }
        Some(Fault::Flip) => {
            let head = answer.windows(4).position(|part| part == b"\r\n\r\n").unwrap_or(0) + 4;
            let at = head + (request.print % (answer.len() - head).max(1) as u64) as usize;
            if let Some(byte) = answer.get_mut(at) {
                *byte ^= 1 << (request.print % 8);
            }
            client.write_all(&answer)
        }
        _ => client.write_all(&answer),
    }
}

/// A complete HTTP request, with `Connection: close` added.
struct Request {
    data: Vec<u8>,
    method: String,
    /// Whether this is an S3 listing request.
    lists: bool,
    /// Hash of the request line and body. Headers are excluded because they contain timestamps.
    print: u64,
}

impl Request {
    fn read(client: &mut TcpStream) -> io::Result<Self> {
        let mut data = Vec::new();
        let mut more = |data: &mut Vec<u8>| {
            let mut part = vec![0; 64 << 10];
            let len = client.read(&mut part)?;
            data.extend_from_slice(&part[..len]);
            if len == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok::<_, io::Error>(()) }
        };

        let find =
            |data: &[u8], what: &[u8]| data.windows(what.len()).position(|part| part == what);
        let head = loop {
            if let Some(end) = find(&data, b"\r\n\r\n") {
                break end;
            }
            more(&mut data)?;
        };

        let text = String::from_utf8_lossy(&data[..head]).to_ascii_lowercase();
        let field = |name: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(name))
                .map(|value| value.trim().to_owned())
        };

        if let Some(len) = field("content-length:") {
            let len: usize =
                len.parse().map_err(|_| io::Error::from(io::ErrorKind::InvalidData))?;
            while data.len() < head + 4 + len {
                more(&mut data)?;
            }
        } else if field("transfer-encoding:").is_some() {
            let mut at = head + 4;
            loop {
                let Some(line) = find(&data[at..], b"\r\n") else {
                    more(&mut data)?;
                    continue;
                };
                let size = String::from_utf8_lossy(&data[at..at + line]).into_owned();
                let size = usize::from_str_radix(&size, 16).map_err(io::Error::other)?;
                let next = at + line + 2 + size + 2;
                while data.len() < next {
                    more(&mut data)?;
                }

                at = next;
                if size == 0 {
                    break;
                }
            }
        }

        let line = find(&data, b"\r\n").unwrap_or_default();
        let mut print = DefaultHasher::new();
        (&data[..line], &data[head..]).hash(&mut print);
        let lists = text.lines().next().is_some_and(|line| line.contains("list-type=2"));
        let method = text.split(' ').next().unwrap_or_default().to_ascii_uppercase();
        data.splice(line..line, b"\r\nConnection: close".iter().copied());
        Ok(Self { data, method, lists, print: print.finish() })
    }
}
