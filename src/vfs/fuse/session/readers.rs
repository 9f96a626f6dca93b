//! Checks that this process can afford the *readers* of a mount: the threads that read requests
//! from the kernel.
//!
//! `fuser` starts them in the background, after the mount has succeeded, and has no way to report
//! that it could not. The mount would be dead at once. So their resources are acquired and released
//! here first, while a shortage can still be an error.

use std::fs::File;
use std::hint::black_box;
use std::io;
use std::sync::mpsc::channel;

use cairnfs_base::runtime::Worker;

/// More readers than this serve nobody, and trying them would use up the machine's threads.
const MAX_READERS: usize = 1024;
/// The address space that `fuser` reserves for each reader: its largest request and a header.
const BUFFER_BYTES: usize = (16 << 20) + 4096;
/// The daemon starts its other threads and opens its sockets while the readers start. These are the
/// reserves for that, without which the readers could lose the race for the last resources.
const SPARE_BUFFERS: usize = 4;
const SPARE_DESCRIPTORS: usize = 24;
const SPARE_THREADS: usize = 16;

/// Fails with the cause and the remedy, unless `count` readers can run.
pub(super) fn check_resources(count: usize) -> Result<(), String> {
    if count > MAX_READERS {
        return Err(format!("mount.threads is {count}; set it to at most {MAX_READERS}"));
    }

    try_resources(count).map_err(|error| {
        format!(
            "cannot start {count} threads to serve the mount: {error}; lower mount.threads, or \
             raise the limits on memory, open files and processes (`ulimit -a`)"
        )
    })
}

/// Holds a descriptor, a buffer and a thread for each of `count` readers, all at the same time.
fn try_resources(count: usize) -> io::Result<()> {
    let descriptors = (0..count + SPARE_DESCRIPTORS).map(|_| File::open("/dev/null"));
    let descriptors = descriptors.collect::<io::Result<Vec<_>>>()?;

    let mut buffers = Vec::new();
    for _ in 0..count + SPARE_BUFFERS {
        let mut buffer = Vec::<u8>::new();
        buffer.try_reserve_exact(BUFFER_BYTES).map_err(|_| io::ErrorKind::OutOfMemory)?;
        // The compiler would omit an allocation that is never used.
        buffers.push(black_box(buffer));
    }

    // Each thread ends when its sender is dropped.
    let mut senders = Vec::new();
    let mut threads = Vec::new();
    let started = (0..count + SPARE_THREADS).try_for_each(|_| {
        let (sender, released) = channel::<()>();
        senders.push(sender);
        let thread = Worker::new("cairn-trial").spawn(move || released.recv().unwrap_or_default());
        thread.map(|thread| threads.push(thread))
    });

    drop(senders);
    for thread in threads {
        thread.join().map_err(|_| io::Error::other("a new thread has panicked"))?;
    }
    drop(buffers);
    drop(descriptors);
    started
}
