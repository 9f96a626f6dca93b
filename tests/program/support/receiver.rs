//! An HTTP server that records what hooks and heartbeats send to it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};

/// Answers every request with 200, except those for `/refused`.
pub struct Receiver {
    pub url: String,
    /// The first line of each request, followed by its body.
    requests: Arc<Mutex<Vec<String>>>,
}

fn read_request(stream: &TcpStream) -> std::io::Result<String> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while reader.read_line(&mut head)? > "\r\n".len() {}

    let lowercase = head.to_lowercase();
    let length = lowercase.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut request = head.lines().next().unwrap_or_default().to_owned();
    reader.take(length.map_or(0, |text| text.parse().unwrap())).read_to_string(&mut request)?;
    Ok(request)
}

impl Receiver {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let seen = Arc::clone(&requests);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                // A daemon may be killed in the middle of a request.
                let Ok(request) = read_request(&stream) else { continue };
                let status = if request.contains(" /refused ") { "403 No" } else { "200 OK" };
                seen.lock().unwrap().push(request);
                let rest = "content-length: 0\r\nconnection: close\r\n\r\n";
                drop(write!(stream, "HTTP/1.1 {status}\r\n{rest}"));
            }
        });
        Self { url, requests }
    }

    /// Returns the number of requests so far that contain all of `texts`.
    pub fn count(&self, texts: &[&str]) -> usize {
        let requests = self.requests.lock().unwrap();
        requests.iter().filter(|request| texts.iter().all(|text| request.contains(text))).count()
    }
}
