//! Adds `Content-MD5` to uploads, which opendal does not. A shared key signature covers that
//! header, so such a request is signed again.

use http::{Method, Request, Response};
use opendal::{
    Buffer, Error, ErrorKind, HttpBody, HttpTransport, HttpTransporter, OperationContext, Operator,
    Result,
};
use reqsign_azure_storage::{Credential, RequestSigner, StaticCredentialProvider};
use reqsign_core::{Context, Signer};

use super::AzureKey;
use crate::kinds::object::transport::Transport;
use crate::kinds::object::transport::checksums::{CONTENT_MD5, set_md5};

/// An HTTP transport that adds `Content-MD5` to each upload before it passes the request on.
pub(super) struct Md5Transport {
    inner: Transport,
    /// Signs a changed request again. It is `None` unless the backend has the account key.
    signer: Option<Signer<Credential>>,
}

impl Md5Transport {
    pub fn new(inner: Transport, account: &str, key: Option<&AzureKey>) -> Self {
        let signer = match key {
            Some(AzureKey::Account(key)) => {
                let provider = StaticCredentialProvider::new_shared_key(account, key.expose());
                Some(Signer::new(Context::new(), provider, RequestSigner::new()))
            }
            Some(AzureKey::Sas(_)) | None => None,
        };
        Self { inner, signer }
    }

    /// Returns `operator` with its requests sent through this transport.
    pub fn serve(self, operator: Operator) -> Operator {
        operator
            .with_context(OperationContext::new().with_http_transport(HttpTransporter::new(self)))
    }
}

impl HttpTransport for Md5Transport {
    async fn fetch(&self, request: Request<Buffer>) -> Result<Response<HttpBody>> {
        let (mut parts, body) = request.into_parts();
        let authorization = parts.headers.get(http::header::AUTHORIZATION);
        let has_shared_key =
            authorization.is_some_and(|value| value.as_bytes().starts_with(b"SharedKey"));
        let is_upload = parts.method == Method::PUT && !body.is_empty();
        // Without the key, a new header would invalidate the signature.
        let can_add_header = !has_shared_key || self.signer.is_some();
        if is_upload && can_add_header {
            set_md5(&mut parts, CONTENT_MD5, "", &body.to_bytes());
            if has_shared_key && let Some(signer) = &self.signer {
                signer.sign(&mut parts, None).await.map_err(|error| {
                    Error::new(ErrorKind::Unexpected, "cannot sign the request").set_source(error)
                })?;
            }
        }

        self.inner.fetch(Request::from_parts(parts, body)).await
    }
}
