//! Storage servers on loopback, each killed when it is dropped.

pub mod cloud;
pub mod cluster;
pub mod kubo;
pub mod pinata;
pub mod proftpd;
pub mod s3;
pub mod sshd;
pub mod tls;
pub mod webdav;
