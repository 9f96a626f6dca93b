//! Observes whether a store confirms the checksums of uploads.
//!
//! Sending a checksum is not enough, because some S3-compatible stores ignore it. S3 echoes a
//! checksum that it has checked. Azure and GCS report the MD5 of what they stored.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use data_encoding::BASE64;
use http::request::Parts;
use http::{Method, Response};
use md5::{Digest, Md5};

const CRC32C: &str = "x-amz-checksum-crc32c";

#[derive(Debug, Default)]
pub(crate) struct Checksums {
    confirmed: AtomicBool,
    /// Some upload had a wrong checksum or none. New copies are read back from then on.
    unconfirmed: AtomicBool,
}

impl Checksums {
    pub fn are_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire) && !self.unconfirmed.load(Ordering::Acquire)
    }

    /// Examines a request that succeeded.
    pub(super) fn observe(&self, request: &Parts, body: &[u8], response: &Response<Bytes>) {
        let is_gcs_upload = request.uri.query().is_some_and(|query| query.contains("uploadType="));
        let is_retention = request.uri.query().is_some_and(|query| query.starts_with("retention"));
        if body.is_empty() || is_retention || !(request.method == Method::PUT || is_gcs_upload) {
            return;
        }
        let headers = response.headers();
        let md5 = || BASE64.encode(&Md5::digest(body));
        let matches = if let Some(sent) = request.headers.get(CRC32C) {
            headers.get(CRC32C) == Some(sent)
        } else if is_gcs_upload {
            serde_json::from_slice::<serde_json::Value>(response.body())
                .is_ok_and(|object| object["md5Hash"] == md5())
        } else {
            headers.get("content-md5").is_some_and(|reported| *reported == md5())
        };
        if matches { &self.confirmed } else { &self.unconfirmed }.store(true, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uploads "abc" once for each response header, and returns the verdict.
    fn verdict(sent: (&str, &str), received: &[(&str, &str)]) -> bool {
        let checksums = Checksums::default();
        let (request, ()) =
            http::Request::put("/key").header(sent.0, sent.1).body(()).unwrap().into_parts();
        for (name, value) in received {
            let response = Response::builder().header(*name, *value).body(Bytes::new()).unwrap();
            checksums.observe(&request, b"abc", &response);
        }
        checksums.are_confirmed()
    }

    #[test]
    fn every_upload_must_be_confirmed() {
        let (crc, md5, other) =
            ((CRC32C, "Nks/tw=="), ("content-md5", "kAFQmDzST7DWlj99KOF/cg=="), ("date", "x"));
        assert!(verdict(crc, &[crc]) && verdict(other, &[md5]));
        assert!(!verdict(crc, &[]) && !verdict(crc, &[other]));
        assert!(!verdict(crc, &[(CRC32C, "AAAAAA=="), crc]));
        assert!(!verdict(other, &[md5, ("content-md5", "wrong")]));
    }
}
