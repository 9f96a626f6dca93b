//! The control socket, `control.sock` in the volume folder.
//!
//! A connection carries one request, as a line of JSON. The server replies with any number of
//! progress reports or stream items, one per line, and then a result or a failure. The socket has
//! mode 0600, so only the volume's owner and root can connect.

mod client;
mod server;
mod wire;

pub use self::client::connect;
pub use self::client::{send, send_within};
pub use self::server::serve;
