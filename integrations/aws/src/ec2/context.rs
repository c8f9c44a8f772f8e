//! Gives reqsign this project's HTTP client and cryptography, and bounded access to files and `credential_process`.

use std::error::Error as StdError;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::{digest, hmac};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::{Request, Response};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use reqsign_core::crypto::CryptoProvider;
use reqsign_core::{CommandExecute, CommandOutput, Context, Error, FileRead, HttpSend, OsEnv, Result};
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::AsyncReadExt;
use tokio::process::Command;
use tokio::time::timeout;

/// A response with five tables with 2,000 routes each takes about a third of this.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
const MAX_COMMAND_OUTPUT_BYTES: u64 = 1 << 20;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Connections are reused within a synchronisation, but not after the server may have closed them.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn context() -> Result<Context> {
    let context = Context::new().with_env(OsEnv).with_crypto(AwsLc).with_file_read(Host).with_command_execute(Host);
    Ok(context.with_http_send(Http::new()?))
}

#[derive(Debug)]
struct Http(Client<HttpsConnector<HttpConnector>, Full<Bytes>>);

impl Http {
    fn new() -> Result<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        let tls = ClientConfig::builder_with_provider(Arc::new(default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(|error| with_causes(&error))?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut tcp = HttpConnector::new();
        tcp.enforce_http(false);
        tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let connector =
            HttpsConnectorBuilder::new().with_tls_config(tls).https_or_http().enable_http1().wrap_connector(tcp);
        let mut builder = Client::builder(TokioExecutor::new());
        Ok(Self(builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT).build(connector)))
    }
}

impl HttpSend for Http {
    async fn http_send(&self, request: Request<Bytes>) -> Result<Response<Bytes>> {
        let exchange = async {
            let response = self.0.request(request.map(Full::new)).await.map_err(|error| with_causes(&error))?;
            let (head, body) = response.into_parts();
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await.map_err(|error| {
                Error::unexpected(format!("cannot read a response of up to {MAX_RESPONSE_BYTES} bytes: {error}"))
            })?;
            Ok(Response::from_parts(head, body.to_bytes()))
        };
        within_timeout(exchange).await
    }
}

#[derive(Debug)]
struct Host;

impl FileRead for Host {
    async fn file_read(&self, path: &str) -> Result<Vec<u8>> {
        let text = meshwork_settings::read_file(Path::new(path))?;
        Ok(text.trim_start_matches('\u{feff}').into())
    }
}

impl CommandExecute for Host {
    async fn command_execute<'a>(&'a self, program: &'a str, args: &'a [&'a str]) -> Result<CommandOutput> {
        let run = async {
            let mut command = Command::new(program);
            let mut child =
                command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
            let mut stdout = Vec::new();
            if let Some(pipe) = child.stdout.take() {
                pipe.take(MAX_COMMAND_OUTPUT_BYTES).read_to_end(&mut stdout).await?;
            }
            // Its standard error goes to this process's log.
            Ok(CommandOutput { status: child.wait().await?.code().unwrap_or(-1), stdout, stderr: Vec::new() })
        };
        within_timeout(run).await
    }
}

#[derive(Debug)]
struct AwsLc;

impl CryptoProvider for AwsLc {
    // SHA-1 only names the files of the SSO token cache.
    fn sha1(&self, input: &[u8]) -> Result<[u8; 20]> {
        array(digest::digest(&digest::SHA1_FOR_LEGACY_USE_ONLY, input).as_ref())
    }

    fn sha256(&self, input: &[u8]) -> Result<[u8; 32]> {
        array(digest::digest(&digest::SHA256, input).as_ref())
    }

    fn hmac_sha1(&self, _: &[u8], _: &[u8]) -> Result<[u8; 20]> {
        Err(Error::config_invalid("Signature Version 4 does not use HMAC-SHA1"))
    }

    fn hmac_sha256(&self, key: &[u8], input: &[u8]) -> Result<[u8; 32]> {
        array(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), input).as_ref())
    }
}

fn array<const N: usize>(bytes: &[u8]) -> Result<[u8; N]> {
    bytes.try_into().map_err(|_| Error::unexpected("a digest has the wrong length"))
}

async fn within_timeout<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    let late = |_| Error::unexpected(format!("no answer within {} s", REQUEST_TIMEOUT.as_secs()));
    timeout(REQUEST_TIMEOUT, work).await.map_err(late)?
}

/// hyper's errors name their cause only in their source.
fn with_causes(error: &(dyn StdError + 'static)) -> Error {
    let causes = std::iter::successors(Some(error), |&error| error.source()).map(ToString::to_string);
    Error::unexpected(causes.collect::<Vec<_>>().join(": "))
}
