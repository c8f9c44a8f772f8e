//! An HTTP proxy in front of moto. It adds what moto lacks: paging, throttling, the route quota, `RouteAlreadyExists`,
//! blackholes and outdated reads. Requests pass unchanged, so moto still checks their signatures.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::thread;

use meshwork_lab::{Host, Namespace};

pub(super) const PROXY: &str = "127.0.0.1:5001";
pub(super) const MOTO: &str = "127.0.0.1:5000";

/// What the proxy does, and what it has seen.
#[derive(Default)]
pub(super) struct Behaviour {
    /// An empty first page, and then one item per page.
    pub(super) is_paged: bool,
    /// Of IPv4 routes per table.
    pub(super) quota: Option<usize>,
    /// Interfaces whose routes are blackholes.
    pub(super) terminated: Vec<String>,
    /// The action, status and error code of the next requests to fail.
    pub(super) failures: VecDeque<(&'static str, u16, &'static str)>,
    /// The status and body of every response.
    pub(super) fixed: Option<(u16, String)>,
    /// The responses to the next `DescribeRouteTables` requests.
    pub(super) outdated: Vec<String>,
    /// Each request's host and action.
    pub(super) requests: Vec<(u16, String)>,
    /// Each successful change, as `HOST ACTION DESTINATION`.
    pub(super) changes: Vec<String>,
}

/// moto, on the loopback interface of a namespace.
#[derive(Clone)]
pub(super) struct Moto(pub(super) Namespace);

impl Moto {
    fn exchange(&self, head: &str, body: &str) -> io::Result<(u16, String)> {
        let mut stream = self.0.run(|| TcpStream::connect(MOTO)).map_err(io::Error::other)??;
        stream.write_all(format!("{head}Connection: close\r\n\r\n{body}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok((head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned()))
    }

    fn post(&self, path: &str, headers: &str, body: &str) -> io::Result<String> {
        let head = format!("POST {path} HTTP/1.1\r\nHost: {MOTO}\r\nContent-Length: {}\r\n{headers}", body.len());
        let (status, response) = self.exchange(&head, body)?;
        assert_eq!(status, 200, "{body}: {response}");
        Ok(response)
    }

    /// Sends an unsigned request. moto checks signatures and IAM policies at all other times, so the caller must hold the
    /// lock of the [`Behaviour`].
    pub(super) fn administer(&self, service: &str, form: &str) -> io::Result<String> {
        let allow_unsigned = |count| self.post("/moto-api/reset-auth", "Content-Type: text/plain\r\n", count);
        let headers = format!(
            "Content-Type: application/x-www-form-urlencoded\r\nAuthorization: AWS4-HMAC-SHA256 \
             Credential=dummy/20260101/us-east-1/{service}/aws4_request, SignedHeaders=host, Signature=0\r\n"
        );
        allow_unsigned("inf")?;
        let version = if service == "iam" { "2010-05-08" } else { "2016-11-15" };
        let response = self.post("/", &headers, &format!("Version={version}&Action={form}"))?;
        allow_unsigned("0")?;
        Ok(response)
    }

    /// The target of each destination.
    pub(super) fn routes(&self, table: &str) -> io::Result<BTreeMap<String, String>> {
        let response = self.administer("ec2", &format!("DescribeRouteTables&RouteTableId.1={table}"))?;
        let route = |item: &str| {
            let destination = element(item, "destinationCidrBlock").or(element(item, "destinationIpv6CidrBlock"))?;
            let target = element(item, "networkInterfaceId").or(element(item, "gatewayId"))?;
            Some((destination.to_owned(), target.to_owned()))
        };
        Ok(response.split("<item>").filter_map(route).collect())
    }
}

/// The text of the first element with this name.
pub(super) fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    Some(xml.split_once(&format!("<{name}>"))?.1.split_once(&format!("</{name}>"))?.0)
}

/// Listens on the host's loopback interface until the test ends.
pub(super) fn start(host: &Host, moto: Moto, behaviour: Arc<Mutex<Behaviour>>) {
    let listener = host.namespace().run(|| TcpListener::bind(PROXY)).unwrap().unwrap();
    let number = host.number().get();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // Tests kill clients, and moto at their end.
            let _ = serve(&stream, number, &moto, &behaviour);
        }
    });
}

fn serve(mut stream: &TcpStream, host: u16, moto: &Moto, behaviour: &Mutex<Behaviour>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Ok(());
        }
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap();
    let mut body = String::new();
    reader.take(length).read_to_string(&mut body)?;
    let (status, body) = respond(&mut behaviour.lock().unwrap(), host, moto, &head[..head.len() - 2], &body)?;
    let head = format!("HTTP/1.1 {status} Status\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len());
    stream.write_all((head + &body).as_bytes())
}

fn respond(state: &mut Behaviour, host: u16, moto: &Moto, head: &str, body: &str) -> io::Result<(u16, String)> {
    let decode = |value: &str| value.replace("%2F", "/").replace("%3A", ":");
    let field = |name: &str| body.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).map(decode);
    let action = field("Action").unwrap_or_default();
    let destination = field("DestinationCidrBlock").or(field("DestinationIpv6CidrBlock"));
    state.requests.push((host, action.clone()));
    if let Some(fixed) = &state.fixed {
        return Ok(fixed.clone());
    }
    if let Some((_, status, code)) = state.failures.pop_front_if(|failure| failure.0 == action) {
        return Ok(error(status, code));
    }
    if let Some(outdated) = state.outdated.pop_if(|_| action == "DescribeRouteTables") {
        return Ok((200, outdated));
    }
    if let Some(destination) = destination.as_ref().filter(|_| action == "CreateRoute") {
        let routes = moto.routes(&field("RouteTableId").unwrap())?;
        let used = routes.keys().filter(|route| route.contains('.')).count();
        if routes.contains_key(destination) {
            return Ok(error(400, "RouteAlreadyExists"));
        } else if destination.contains('.') && state.quota.is_some_and(|quota| used >= quota) {
            return Ok(error(400, "RouteLimitExceeded"));
        }
    }
    // moto does not implement this filter.
    if field("Filter.1.Name").is_some_and(|name| name == "ipv6-addresses.ipv6-address") {
        return Ok((200, "<Response><networkInterfaceSet/></Response>".to_owned()));
    }
    let (status, response) = moto.exchange(head, body)?;
    if status != 200 {
        return Ok((status, response));
    }
    if let Some(destination) = destination {
        state.changes.push(format!("h{host} {action} {destination}"));
        return Ok((status, response));
    }
    let is_terminated = |item: &str| state.terminated.iter().any(|interface| item.contains(interface));
    let mark = |item: &str| if is_terminated(item) { item.replace(">active<", ">blackhole<") } else { item.to_owned() };
    let response: String = response.split_inclusive("</item>").map(mark).collect();
    if !state.is_paged {
        return Ok((status, response));
    }
    let number = field("NextToken").map_or(0, |token| token.strip_prefix("page%2B%26%3D").unwrap().parse().unwrap());
    Ok((
        status,
        page(&response, if action == "DescribeRouteTables" { "routeTableSet" } else { "networkInterfaceSet" }, number),
    ))
}

fn page(response: &str, set: &str, number: usize) -> String {
    let mut pages = vec![String::new()];
    let mut item = String::new();
    for piece in element(response, set).unwrap_or_default().split_inclusive("</item>") {
        item += piece;
        if item.matches("<item>").count() == item.matches("</item>").count() {
            pages.push(std::mem::take(&mut item));
        }
    }
    let token = if number + 1 < pages.len() { format!("page+&amp;={}", number + 1) } else { String::new() };
    format!("<Response><{set}>{}</{set}><nextToken>{token}</nextToken></Response>", pages[number])
}

/// An error response in the format of the EC2 API Reference.
pub(super) fn error(status: u16, code: &str) -> (u16, String) {
    let error = format!("<Error><Code>{code}</Code><Message>Injected by the test.</Message></Error>");
    (status, format!("<Response><Errors>{error}</Errors><RequestID>1</RequestID></Response>"))
}
