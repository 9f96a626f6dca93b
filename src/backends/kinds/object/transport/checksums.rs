//! Gives each upload a checksum that the store checks, and observes whether the store confirms it.
//!
//! S3 echoes a CRC32C that it has checked. Some compatible stores ignore that header and check only
//! `Content-MD5`, so both are sent until a CRC has been echoed. Azure and GCS check an MD5 that is
//! sent, and report the MD5 of what they stored.

use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use data_encoding::BASE64;
use http::request::Parts;
use http::{HeaderValue, Method, Response};
use md5::{Digest, Md5};

use crate::kinds::object::error::{Cause, Failure};

const CRC32C: &str = "x-amz-checksum-crc32c";
pub(crate) const CONTENT_MD5: &str = "content-md5";

tokio::task_local! {
    /// Set while a task runs inside [`with_damage`].
    static DAMAGE_UPLOADS: ();
}

/// Runs `upload`, and flips one bit of its body after the checksums were computed. This tests
/// whether the store really checks them.
pub(crate) async fn with_damage<T>(upload: impl Future<Output = T>) -> T {
    DAMAGE_UPLOADS.scope((), upload).await
}

/// Returns the bytes to send for `body`. They are unchanged except within [`with_damage`].
pub(super) fn body_to_send(body: &Bytes) -> Bytes {
    let should_damage = DAMAGE_UPLOADS.try_with(|()| ()).is_ok();
    if !should_damage || body.is_empty() {
        return body.clone();
    }
    let mut damaged = body.to_vec();
    damaged[0] ^= 1;
    damaged.into()
}

fn md5(body: &[u8]) -> String {
    BASE64.encode(&Md5::digest(body))
}

/// Sets the header `name` to `prefix` and the MD5 of `body`.
pub(crate) fn set_md5(request: &mut Parts, name: &'static str, prefix: &str, body: &[u8]) {
    // Base64 is always a valid value.
    if let Ok(value) = HeaderValue::try_from(format!("{prefix}{}", md5(body))) {
        request.headers.insert(name, value);
    }
}

fn has_query(request: &Parts, part: &str) -> bool {
    request.uri.query().is_some_and(|query| query.contains(part))
}

/// Returns whether the MD5 in a GCS response matches the object that was uploaded in `body`, or
/// `None` if the response has no MD5.
fn gcs_md5_matches(request: &Parts, body: &[u8], response: &[u8]) -> Option<bool> {
    let object: serde_json::Value = serde_json::from_slice(response).ok()?;
    let mut data = body;
    if has_query(request, "uploadType=multipart") {
        // The object is the last part, and ends at the closing boundary.
        let end = body.windows(4).rposition(|bytes| bytes == b"\r\n--")?;
        let size: usize = object["size"].as_str()?.parse().ok()?;
        data = &body[end.checked_sub(size)?..end];
    }
    Some(object["md5Hash"].as_str()? == md5(data))
}

/// Returns whether the checksum that the store reports for an upload matches `body`, or `None` if
/// it reports none.
fn reported_checksum_matches(
    request: &Parts,
    body: &[u8],
    response: &Response<Bytes>,
) -> Option<bool> {
    let headers = response.headers();
    if let Some(sent) = request.headers.get(CRC32C) {
        return headers.get(CRC32C).map(|reported| reported == sent);
    }
    if has_query(request, "uploadType=") {
        return gcs_md5_matches(request, body, response.body());
    }

    let is_match = *headers.get(CONTENT_MD5)? == md5(body);
    // From any server but Azure, the header may describe the response's own body, so a difference
    // shows nothing.
    let is_azure = request.headers.contains_key("x-ms-version");
    if is_match || is_azure { Some(is_match) } else { None }
}

/// One store's support for upload checksums, as far as its responses have shown it.
#[derive(Debug, Default)]
pub(crate) struct Checksums {
    /// Set once the store has confirmed the checksum of an upload.
    confirmed: AtomicBool,
    /// Set once the store has reported a wrong checksum for an upload, or none. New copies are read
    /// back from then on.
    unconfirmed: AtomicBool,
    /// Set if the store accepts only one checksum per request, as R2 does.
    refuses_both: AtomicBool,
}

impl Checksums {
    /// Returns whether there has been an upload, and the store has confirmed the checksum of every
    /// one.
    pub fn are_confirmed(&self) -> bool {
        self.confirmed.load(Ordering::Acquire) && !self.unconfirmed.load(Ordering::Acquire)
    }

    /// Adds an MD5 to an upload that needs one, in a header that the request's signature need not
    /// cover. Returns whether it added the MD5 as a second checksum, beside a CRC32C.
    pub(super) fn add_to(&self, request: &mut Parts, body: &[u8]) -> bool {
        if has_query(request, "uploadType=media") {
            set_md5(request, "x-goog-hash", "md5=", body);
        }

        let adds_second = request.method == Method::PUT
            && request.headers.contains_key(CRC32C)
            && !request.headers.contains_key(CONTENT_MD5)
            && !self.are_confirmed()
            && !self.refuses_both.load(Ordering::Acquire);
        if adds_second {
            set_md5(request, CONTENT_MD5, "", body);
        }
        adds_second
    }

    /// Returns whether `failure` may mean that the store refuses two checksums in one request.
    pub(super) fn may_refuse_both(failure: &Failure) -> bool {
        let Cause::Status(400, code) = &failure.cause else { return false };
        code == "InvalidRequest" || code == "InvalidArgument"
    }

    pub(super) fn record_refusal_of_both(&self) {
        self.refuses_both.store(true, Ordering::Release);
    }

    /// Examines a request that succeeded. Fails if the store reports other bytes than were sent.
    pub(super) fn observe(
        &self,
        request: &Parts,
        body: &[u8],
        response: &Response<Bytes>,
    ) -> Result<(), Failure> {
        let is_gcs_upload = has_query(request, "uploadType=");
        let is_upload = request.method == Method::PUT && !has_query(request, "retention");
        if body.is_empty() || !(is_upload || is_gcs_upload) {
            return Ok(());
        }

        match reported_checksum_matches(request, body, response) {
            Some(true) => self.confirmed.store(true, Ordering::Release),
            None => self.unconfirmed.store(true, Ordering::Release),
            Some(false) => {
                self.unconfirmed.store(true, Ordering::Release);
                let text = "the store reports another checksum than that of the upload";
                return Err(Failure::new(Cause::Mismatch, text));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CRC: (&str, &str) = (CRC32C, "Nks/tw==");
    const MD5: (&str, &str) = (CONTENT_MD5, "kAFQmDzST7DWlj99KOF/cg==");
    const AZURE: (&str, &str) = ("x-ms-version", "1");

    /// The name and value of an HTTP header.
    type Header<'a> = (&'a str, &'a str);

    fn put(uri: &str, header: Header<'_>) -> Parts {
        let (name, value) = header;
        http::Request::put(uri).header(name, value).body(()).unwrap().into_parts().0
    }

    /// Uploads "abc" once for each response header. Returns the verdict and the number of errors.
    fn verdict(sent: Header<'_>, received: &[Header<'_>]) -> (bool, usize) {
        let checksums = Checksums::default();
        let fails = |(name, value): &&Header<'_>| {
            let response = Response::builder().header(*name, *value).body(Bytes::new()).unwrap();
            checksums.observe(&put("/key", sent), b"abc", &response).is_err()
        };
        let errors = received.iter().filter(fails).count();
        (checksums.are_confirmed(), errors)
    }

    #[test]
    fn every_upload_must_be_confirmed_and_a_mismatch_fails() {
        let other = ("date", "x");
        let wrong_md5 = (CONTENT_MD5, "wrong");
        assert_eq!([verdict(CRC, &[CRC]), verdict(AZURE, &[MD5])], [(true, 0); 2]);
        assert_eq!([verdict(CRC, &[]), verdict(CRC, &[other])], [(false, 0); 2]);
        assert_eq!(verdict(CRC, &[(CRC32C, "AAAAAA=="), CRC]), (false, 1));
        assert_eq!(verdict(AZURE, &[MD5, wrong_md5]), (false, 1));
        assert_eq!(verdict(other, &[MD5, wrong_md5]), (false, 0));
    }

    #[test]
    fn md5_is_added_until_a_crc_is_echoed() {
        let checksums = Checksums::default();
        let mut request = put("/key", CRC);
        assert!(checksums.add_to(&mut request, b"abc") && request.headers[MD5.0] == MD5.1);
        let echo = Response::builder().header(CRC.0, CRC.1).body(Bytes::new()).unwrap();
        checksums.observe(&request, b"abc", &echo).unwrap();
        assert!(!checksums.add_to(&mut put("/key", CRC), b"abc"));
    }

    #[test]
    fn gcs_uploads_are_checked_in_both_forms() {
        let mut media = put("/o?uploadType=media", ("date", "x"));
        Checksums::default().add_to(&mut media, b"abc");
        assert_eq!(media.headers["x-goog-hash"], format!("md5={}", MD5.1));

        let multipart = put("/o?uploadType=multipart", ("date", "x"));
        let stored = format!(r#"{{"size":"3","md5Hash":"{}"}}"#, MD5.1);
        let verdict =
            |request, body: &str| gcs_md5_matches(request, body.as_bytes(), stored.as_bytes());
        assert_eq!((verdict(&media, "abc"), verdict(&media, "abd")), (Some(true), Some(false)));
        assert_eq!(verdict(&multipart, "--b\r\n\r\n{}\r\n--b\r\n\r\nabc\r\n--b--\r\n"), Some(true));
        assert_eq!(
            verdict(&multipart, "--b\r\n\r\n{}\r\n--b\r\n\r\nabd\r\n--b--\r\n"),
            Some(false)
        );
    }
}
