//! Shows a message on the user's desktop, through the freedesktop notification service.

use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};

const SERVICE: &str = "org.freedesktop.Notifications";
const OBJECT: &str = "/org/freedesktop/Notifications";
/// The D-Bus signature of the `Notify` call. Its arguments are the application, a notification to
/// replace, the icon, summary, body, actions, hints and timeout.
const SIGNATURE: &str = "susssasa{sv}i";
const CRITICAL_URGENCY: &str = "2";
const NEVER_EXPIRE: &str = "0";

/// Returns whether this process was started in a session with a message bus.
pub fn has_session_bus() -> bool {
    let has_socket = |directory| PathBuf::from(directory).join("bus").exists();
    match std::env::var_os("DBUS_SESSION_BUS_ADDRESS") {
        Some(address) => !address.is_empty() && address != "disabled:",
        None => std::env::var_os("XDG_RUNTIME_DIR").is_some_and(has_socket),
    }
}

/// Shows a notification. Other users can read its text in the list of processes for a moment.
pub fn notify(summary: &str, body: &str) -> io::Result<()> {
    // A server reads the body as markup.
    let body = body.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");

    let mut command = Command::new("busctl");
    command.args(["--user", "--timeout=10", "--", "call", SERVICE, OBJECT, SERVICE, "Notify"]);
    command.args([SIGNATURE, "Cairn", "0", "dialog-warning", summary, &body, "0"]);
    // Only a critical notification stays on the screen until the user has seen it.
    command.args(["1", "urgency", "y", CRITICAL_URGENCY, NEVER_EXPIRE]);
    let output = command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).output()?;

    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("busctl: {}", String::from_utf8_lossy(&output.stderr).trim())))
}
