//! Runs a child process with a deadline and captures its output.

use std::io::Read;
use std::process::{Command, Stdio};
use std::time::Duration;

/// The outcome of a finished process. All fields are printed when an assertion fails.
#[derive(Debug, Clone)]
pub struct Run {
    #[expect(dead_code, reason = "shown by Debug")]
    pub command: String,
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl Run {
    #[track_caller]
    pub fn ok(self) -> Self {
        assert_eq!(self.code, 0, "{self:#?}");
        self
    }

    /// Like [`Self::ok`], for a recovery that may lack writes which were acknowledged without their
    /// replicas, or files that only an unreachable backend has.
    #[track_caller]
    pub fn recovered(self) -> Self {
        match self.code {
            0 => self,
            4 => self.fails(4, &["is unreachable", "cannot be read"]),
            _ => self.fails(6, &["mixes moments"]),
        }
    }

    /// Asserts that the process exited with `code` and that standard error contains each of
    /// `words`.
    #[track_caller]
    pub fn fails(self, code: i32, words: &[&str]) -> Self {
        assert_eq!(self.code, code, "{self:#?}");
        for word in words {
            assert!(self.stderr.contains(word), "no `{word}` in {self:#?}");
        }
        self
    }

    /// Accepts success or an orderly failure, for a command whose effect the test checks instead.
    /// A usage error, a panic or a signal still fails the test.
    #[track_caller]
    pub fn may_fail(self) {
        assert!(![2, 101, -1].contains(&self.code), "{self:#?}");
    }

    #[track_caller]
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.stdout).unwrap_or_else(|e| panic!("{e}: {self:#?}"))
    }
}

/// Returns whether `command` runs `cairn mount`, directly or through a wrapper that sets limits.
fn is_cairn_mount(command: &Command) -> bool {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let mut own = words.skip_while(|word| *word != env!("CARGO_BIN_EXE_cairn"));
    own.nth(1).is_some_and(|verb| verb == "mount")
}

/// Runs a program to completion. Kills it and panics if it exceeds `deadline`.
#[must_use = "check the exit code"]
pub fn run(mut command: Command, deadline: Duration) -> Run {
    if let Ok(options) = std::env::var("CAIRN_TEST_MOUNT_OPTIONS")
        && is_cairn_mount(&command)
    {
        command.args(["-o", &options]);
    }

    let shown = format!("{command:?}");
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap_or_else(|error| {
        super::require_programs(&[&command.get_program().to_string_lossy()]);
        panic!("{shown}: {error}")
    });
    let pid = rustix::process::Pid::from_child(&child);
    let read = |mut pipe: Box<dyn Read + Send>| {
        std::thread::spawn(move || {
            let mut bytes = Vec::new();
            pipe.read_to_end(&mut bytes).unwrap();
            String::from_utf8_lossy(&bytes).into_owned()
        })
    };

    let stdout = read(Box::new(child.stdout.take().unwrap()));
    let stderr = read(Box::new(child.stderr.take().unwrap()));
    let (ended, end) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        let status = child.wait().unwrap();
        ended.send(status).unwrap_or(());
    });

    let Ok(status) = end.recv_timeout(deadline) else {
        rustix::process::kill_process(pid, rustix::process::Signal::KILL).unwrap();
        panic!("{shown} has not ended in {deadline:?}");
    };

    Run {
        command: shown,
        code: status.code().unwrap_or(-1),
        stdout: stdout.join().unwrap(),
        stderr: stderr.join().unwrap(),
    }
}
