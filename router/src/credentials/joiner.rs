//! `meshd redeem-token`: the joiner's side of a token exchange. [`meshwork_credentials::redeem`] runs it.

use std::io::{self, Read as _, Write as _};
use std::time::Duration;

use meshwork_credentials::grant::{Grant, MAX_GRANT_BYTES};
use meshwork_credentials::ledger::Claim;
use meshwork_credentials::message::{Hello, JoinReply, MAX_HELLO};
use meshwork_credentials::token::{MAX_TOKEN_BYTES, Token};
use meshwork_identity::Secrets;
use meshwork_identity::admission::{Dialler, Refused};
use meshwork_wire::frame;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zeroize::Zeroizing;

use super::EXCHANGE_TIMEOUT;
use crate::config::Target;
use crate::peering::control::dialer::TargetKey;
use crate::peering::control::{ExchangeDialer, LinkError};

/// Delay between the attempts at successive addresses. They overlap, so that dead addresses cost little.
const STAGGER: Duration = Duration::from_millis(300);

/// Time for the close frames to leave.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(100);

/// The longest text of a member that is shown.
const MAX_REASON_CHARS: usize = 400;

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

async fn redeem(token: &Token, claim: Claim) -> Result<Grant, String> {
    let dialer = ExchangeDialer::standalone().map_err(|error| format!("cannot open a UDP socket: {error}"))?;
    let mut attempts = JoinSet::new();
    for (position, address) in (0..).zip(token.addresses()) {
        let (target, dialer, token) = (TargetKey::Named(Target::parse(address)?), dialer.clone(), token.clone());
        attempts.spawn(async move {
            sleep(STAGGER * position).await;
            let reply = timeout(EXCHANGE_TIMEOUT, ask(&dialer, &target, &token, claim)).await;
            (target, reply.unwrap_or(Err(LinkError::Slow)))
        });
    }
    let mut failures = Vec::new();
    let result = loop {
        match attempts.join_next().await {
            Some(Ok((_, Ok(JoinReply::Granted(json))))) => {
                break Grant::parse(&Zeroizing::new(json)).map_err(Into::into);
            }
            Some(Ok((_, Ok(JoinReply::Refused(reason))))) => break Err(printable(&reason)),
            Some(Ok((target, Ok(JoinReply::Failed(reason))))) => {
                failures.push(format!("{target}: {}", printable(&reason)));
            }
            Some(Ok((target, Err(error)))) => failures.push(format!("{target}: {}", explain(&error))),
            Some(Err(error)) => failures.push(error.to_string()),
            None => break Err(failures.join("; ")),
        }
    };
    attempts.shutdown().await;
    let _ = timeout(CLOSE_TIMEOUT, dialer.wait_idle()).await;
    let mut grant = result?;
    grant.settings.peers = token.addresses().to_vec();
    Ok(grant)
}

async fn ask(dialer: &ExchangeDialer, target: &TargetKey, token: &Token, claim: Claim) -> Result<JoinReply, LinkError> {
    let mut exchange = dialer.connect(target).await?;
    let key = Secrets::new(vec![token.key()]).expect("one secret is a valid list");
    let (proof, opening) = Dialler::new(&key, exchange.channel())?;
    exchange.send(&frame::encode(&Hello::Join { issuer: token.issuer(), id: token.id(), opening })).await?;
    // Nothing from the other end is trusted before it has proved the token's key.
    proof.receive(&exchange.receive(MAX_HELLO).await?)?;
    exchange.send(&frame::encode(&claim)).await?;
    let reply = Zeroizing::new(exchange.receive(MAX_GRANT_BYTES).await?);
    frame::decode(&reply, MAX_GRANT_BYTES).map_err(|_| LinkError::Misbehaved("malformed reply to a join request"))
}

fn explain(error: &LinkError) -> String {
    match error {
        LinkError::Refused(Refused::WrongSecret) | LinkError::Rejected(Refused::WrongSecret) => {
            "the token is for another mesh, or the secret was rotated since; create another with `meshctl token create`"
                .to_owned()
        }
        LinkError::Rejected(Refused::Version) => "this node does not support join tokens; upgrade it".to_owned(),
        other => printable(&other.to_string()),
    }
}

fn printable(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(MAX_REASON_CHARS).collect()
}
