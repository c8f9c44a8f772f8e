//! `meshd redeem-token`: the joiner's side of a token exchange. [`meshwork_credentials::redeem`] runs it.
//!
//! Each address is tried over UDP and then, as the daemon would, over TCP.

use std::env;
use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meshwork_credentials::address::{remedy_for_silence, usable_beside};
use meshwork_credentials::grant::{Grant, JoinSettings, MAX_GRANT_BYTES, Tenure};
use meshwork_credentials::ledger::Claim;
use meshwork_credentials::message::{Hello, JoinReply, MAX_HELLO};
use meshwork_credentials::redeem::STATE_VARIABLE;
use meshwork_credentials::token::{MAX_TOKEN_BYTES, Token};
use meshwork_credentials::trust::{JoinRequest, REGISTRY_FILE, Registry, Source, Welcome};
use meshwork_identity::admission::{Dialler, Refused};
use meshwork_identity::{Identity, Secrets};
use meshwork_ipam::BlockState;
use meshwork_state::NodeState;
use meshwork_wire::frame;
use quinn::ConnectionError;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::{EXCHANGE_TIMEOUT, files};
use crate::config::{Target, TcpSettings, environment_file};
use crate::fallback::{TcpExchangeDialer, UDP_HEAD_START};
use crate::peering::control::dialer::TargetKey;
use crate::peering::control::{Exchange, ExchangeDialer, LinkError};

/// Delay between the attempts at successive addresses. They overlap, so that dead addresses cost little.
const STAGGER: Duration = Duration::from_millis(300);

/// Time for the close frames to leave.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// The longest text of a member that is shown.
const MAX_REASON_CHARS: usize = 400;

const NO_ANSWER: &str = "no answer over UDP";

/// Reads a claim and a token from standard input, and writes the grant to standard output.
///
/// # Errors
/// A message with the cause and the remedy.
pub fn redeem_token() -> Result<(), String> {
    let mut input = Zeroizing::new(Vec::new());
    let limit = size_of::<Claim>() + MAX_TOKEN_BYTES + 1;
    io::stdin()
        .take(limit as u64)
        .read_to_end(&mut input)
        .map_err(|error| format!("cannot read the token: {error}"))?;
    let (claim, text) = input.split_first_chunk().ok_or("this mode is internal; use `meshctl join`")?;
    let token = Token::parse(&String::from_utf8_lossy(text)).map_err(|error| error.to_string())?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| format!("cannot start the runtime: {error}"))?;
    let grant = runtime.block_on(redeem(&token, *claim));
    // A name lookup may still be blocking.
    runtime.shutdown_background();
    let json = Zeroizing::new(serde_json::to_vec(&grant?).map_err(|error| error.to_string())?);
    let mut stdout = io::stdout();
    stdout.write_all(&json).and_then(|()| stdout.flush()).map_err(|error| format!("cannot write the result: {error}"))
}

async fn redeem(token: &Token, claim: Claim) -> Result<Tenure<Grant>, String> {
    if token.certifies() {
        return obtain_certificate(token).await;
    }
    let (json, answered) = present(token, frame::encode(&claim)).await?;
    read_grant(&json, token, &answered)
}

/// Has this host's identity certified, and stores the root. Only the secrets come from the member that answers.
async fn obtain_certificate(token: &Token) -> Result<Tenure<Grant>, String> {
    let directory = PathBuf::from(env::var_os(STATE_VARIABLE).ok_or(
"the token is for a locked mesh, which hosts join with `meshctl join`; connect a cluster with `meshctl cluster connect`")?);
    let state = NodeState::open(&directory, &mut crate::support::random::fill).map_err(|error| error.to_string())?;
    let stored = state.load().map_err(|error| error.to_string())?;
    let has_blocks = stored.parts.values().any(|block| block.holding == BlockState::Owned);
    let held = stored.ranges.last().filter(|_| has_blocks).map(|ranges| ranges.v4);
    let request = JoinRequest::new(token, &state.identity(), env::var("MESHD_NICKNAME").unwrap_or_default(), held);
    let request = request.expect("the token is for a locked mesh");
    let (reply, answered) = present(token, frame::encode(&request)).await?;
    let forged = || format!("the answer of {answered} is not from the token's issuer; try another member's address");
    let (json, welcome): (Vec<u8>, _) = frame::decode(&reply, MAX_GRANT_BYTES).map_err(|_| forged())?;
    let welcome = Welcome::open(&welcome, token.issuer(), &request).map_err(|_| forged())?;
    let (mut grant, mut registry) =
        (read_grant(&Zeroizing::new(json), token, &answered)?.into_parts().0, Registry::default());
    for document in welcome.documents {
        registry.insert(document, Source::Operator).map_err(|error| error.to_string())?;
    }
    files::replace(directory.join(REGISTRY_FILE), Zeroizing::new(registry.to_saved()))
        .await
        .map_err(|error| error.to_string())?;
    grant.settings = JoinSettings { peers: grant.settings.peers, ..welcome.settings };
    Ok(Tenure::new(grant, welcome.is_ephemeral))
}

/// Proves the token to any of its members and sends a request. Returns the reply, and the address from which it came.
pub(super) async fn present(token: &Token, request: Vec<u8>) -> Result<(Zeroizing<Vec<u8>>, String), String> {
    let (dialers, mut attempts) = (Dialers::new()?, JoinSet::new());
    for (position, address) in (0..).zip(token.addresses()) {
        let (target, address, dialers, token) =
            (Target::parse(address)?, address.clone(), dialers.clone(), token.clone());
        let request = request.clone();
        attempts.spawn(async move {
            let failed = |error: LinkError| vec![format!("{target}: {}", explain(&error))];
            let attempt = async {
                let exchange = dialers.connect(&target, STAGGER * position).await?;
                dialers.has_connected.store(true, Ordering::Relaxed);
                ask(exchange, &token, &request).await.map_err(failed)
            };
            match timeout(STAGGER * position + EXCHANGE_TIMEOUT, attempt).await {
                Ok(Ok(JoinReply::Granted(json))) => Ok(Ok((Zeroizing::new(json), address))),
                Ok(Ok(JoinReply::Refused(reason))) => Ok(Err(printable(&reason))),
                Ok(Ok(JoinReply::Failed(reason))) => Err(vec![format!("{target}: {}", printable(&reason))]),
                Ok(Err(failures)) => Err(failures),
                Err(_) => Err(failed(LinkError::Slow)),
            }
        });
    }
    let mut failures = Vec::new();
    let note = dialers.proxy_problem.map(|cause| format!("; HTTPS_PROXY was ignored: {cause}")).unwrap_or_default();
    let result = loop {
        match attempts.join_next().await.map(|joined| joined.unwrap_or_else(|error| Err(vec![error.to_string()]))) {
            Some(Ok(verdict)) => break verdict,
            // All addresses share a proxy's errors.
            Some(Err(mut new)) => {
                new.retain(|failure| !failures.contains(failure));
                failures.extend(new);
            }
            None => break Err(format!("{}{note}", summary(token, &dialers, failures))),
        }
    };
    attempts.shutdown().await;
    let _ = timeout(CLOSE_TIMEOUT, dialers.udp.wait_idle()).await;
    result
}

/// Parses the grant that came from the member at `answered`, and adds the addresses that the new node should dial.
fn read_grant(json: &[u8], token: &Token, answered: &str) -> Result<Tenure<Grant>, String> {
    let (mut grant, is_ephemeral) = Grant::parse_any(json)?.into_parts();
    grant.settings.peers = usable_beside(answered, token.addresses());
    Ok(Tenure::new(grant, is_ephemeral))
}

/// Names every address that was tried: first those that failed for a known reason, then the silent ones.
fn summary(token: &Token, dialers: &Dialers, mut failures: Vec<String>) -> String {
    let silent = failures.extract_if(.., |failure| failure.ends_with(NO_ANSWER));
    let silent: Vec<String> =
        silent.map(|line| line.trim_end_matches(NO_ANSWER).trim_end_matches(": ").to_owned()).collect();
    if !silent.is_empty() {
        let tcp = if dialers.tcp.is_some() { " or TCP" } else { "" };
        failures.push(format!("{NO_ANSWER}{tcp} from {}", silent.join(", ")));
    }
    // A member that has answered gives the real cause.
    if !silent.is_empty() && !dialers.has_connected.load(Ordering::Relaxed) {
        failures.push(remedy_for_silence(token.addresses()));
    }
    failures.join("; ")
}

/// Both transports, with one temporary identity.
#[derive(Clone)]
struct Dialers {
    udp: ExchangeDialer,
    /// `None` if the TCP fallback is off.
    tcp: Option<TcpExchangeDialer>,
    /// Why `HTTPS_PROXY` is ignored. This process has no log, so a failure reports it.
    proxy_problem: Option<&'static str>,
    /// Whether any member has answered.
    has_connected: Arc<AtomicBool>,
}

impl Dialers {
    fn new() -> Result<Self, String> {
        let service = environment_file::read()?;
        let config =
            TcpSettings::of_client(|name| environment_file::variable(&service, |name| env::var(name).ok(), name));
        let config = config.map_err(|error| error.to_string())?;
        let mut seed = [0; 32];
        crate::support::random::fill(&mut seed);
        let identity = Identity::from_seed(seed);
        let udp =
            ExchangeDialer::standalone(&identity).map_err(|error| format!("cannot open a UDP socket: {error}"))?;
        let proxy_problem = config.proxy_problem.filter(|_| config.dials);
        let tcp = config.dials.then(|| TcpExchangeDialer::new(&identity, config.proxy)).transpose();
        Ok(Self { udp, tcp: tcp.map_err(|error| error.to_string())?, proxy_problem, has_connected: Arc::default() })
    }

    /// Returns the first connection that succeeds, or the errors that are worth showing. UDP starts after `delay`.
    async fn connect(&self, target: &Target, delay: Duration) -> Result<Exchange, Vec<String>> {
        let mut udp = pin!(async {
            sleep(delay).await;
            let connected = self.udp.connect(&TargetKey::Named(target.clone())).await;
            connected.map_err(|error| Some(format!("{target}: {}", explain(&error))))
        });
        let mut tcp = pin!(async {
            let Some(dialer) = &self.tcp else { return Err(None) };
            sleep(UDP_HEAD_START).await;
            let connected = dialer.connect(target).await;
            connected.map_err(|error| (!error.is_expected_of(target)).then(|| printable(&error.to_string())))
        });
        let (first, is_udp) = tokio::select! {
            result = &mut udp => (result, true),
            result = &mut tcp => (result, false),
        };
        let error = match first {
            Ok(exchange) => return Ok(exchange),
            Err(error) => error,
        };
        let second = if is_udp { tcp.await } else { udp.await };
        second.map_err(|other| error.into_iter().chain(other).collect())
    }
}

async fn ask(mut exchange: Exchange, token: &Token, request: &[u8]) -> Result<JoinReply, LinkError> {
    let key = Secrets::new(vec![token.key()]).expect("one secret is a valid list");
    let (proof, opening) = Dialler::new(&key, exchange.channel())?;
    exchange.send(&frame::encode(&Hello::Join { issuer: token.issuer(), id: token.id(), opening })).await?;
    // Nothing from the other end is trusted before it has proved the token's key.
    proof.receive(&exchange.receive(MAX_HELLO).await?)?;
    exchange.send(request).await?;
    let reply = Zeroizing::new(exchange.receive(MAX_GRANT_BYTES).await?);
    frame::decode(&reply, MAX_GRANT_BYTES).map_err(|_| LinkError::Misbehaved("malformed reply to a join request"))
}

fn explain(error: &LinkError) -> String {
    match error {
        LinkError::Refused(Refused::WrongSecret) | LinkError::Rejected(Refused::WrongSecret) => {
            "the token is for another mesh, or the secret was rotated since; create another with `meshctl token create`"
                .to_owned()
        }
        LinkError::Connection(ConnectionError::TimedOut) => NO_ANSWER.to_owned(),
        LinkError::Rejected(Refused::Version) => "this node does not support join tokens; upgrade it".to_owned(),
        other => printable(&other.to_string()),
    }
}

fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_REASON_CHARS).collect()
}
