//! A client for the five EC2 actions that `mesh-aws` uses.

mod context;
mod error;
pub mod xml;

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use hyper::{Request, Uri};
use ipnet::IpNet;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use quick_xml::DeError;
use reqsign_aws_v4::{Credential, DefaultCredentialProvider, IMDSv2RegionProvider, RequestSigner, SharedConfig};
use reqsign_core::{Context, Signer};

pub(crate) use self::error::{ApiError, Kind};
use self::xml::Page;
use crate::error::Error;
use crate::flags::{self, Flags};
use crate::plan::{Action, Change};
use crate::report::Reporter;
use crate::table::{Interface, Table};

const API_VERSION: &str = "2016-11-15";

/// Everything but the unreserved characters of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A kind of listing.
struct Listing<T> {
    action: &'static str,
    /// The largest that EC2 allows, which keeps the number of requests low.
    page_size: usize,
    /// Bounds the size of a response. EC2 accepts 200.
    filter_values: usize,
    decode: fn(&[u8]) -> Result<Page<T>, DeError>,
}

const TABLES: Listing<Table> =
    Listing { action: "DescribeRouteTables", page_size: 100, filter_values: 5, decode: xml::tables };
const INTERFACES: Listing<Interface> =
    Listing { action: "DescribeNetworkInterfaces", page_size: 1000, filter_values: 100, decode: xml::interfaces };

/// Limits of one listing. A filtered listing can have many empty pages.
const MAX_PAGES: usize = 500;
const MAX_LISTING_BYTES: usize = 128 << 20;

const MAX_ATTEMPTS: u32 = 4;
const FIRST_RETRY: Duration = Duration::from_millis(500);

/// The domain of each partition's endpoints, by the start of its regions' names. All others are in `amazonaws.com`.
const PARTITIONS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("us-isof-", "csp.hci.ic.gov"),
    ("eu-isoe-", "cloud.adc-e.uk"),
];

/// Exponential backoff with jitter: between half and all of `first` doubled `attempt` times, up to `longest`.
pub(crate) fn backoff(first: Duration, attempt: u32, longest: Duration) -> Duration {
    first.saturating_mul(2_u32.saturating_pow(attempt)).min(longest).mul_f64(0.5 + fastrand::f64() / 2.0)
}

/// A connection to one region.
#[derive(Debug)]
pub(crate) struct Ec2 {
    context: Context,
    region: String,
    endpoint: Uri,
    signer: Signer<Credential>,
    has_had_credentials: bool,
    reporter: Reporter,
}

impl Ec2 {
    /// Resolves the region and the endpoint. Credentials are loaded by the first request.
    pub(crate) async fn new(flags: &Flags, reporter: Reporter) -> Result<Self, Error> {
        let failed = |error: reqsign_core::Error| Error::Endpoint(error.to_string());
        let context = context::context().map_err(failed)?;
        let shared = SharedConfig::new().with_imds(IMDSv2RegionProvider::new());
        let region = match &flags.region {
            Some(region) => region.clone(),
            None => {
                let found = shared.resolve_region(&context).await.map_err(failed)?;
                flags::region(&found.ok_or(Error::Endpoint("no region is configured".into()))?)
                    .map_err(Error::Endpoint)?
            }
        };
        let endpoint = match &flags.endpoint {
            Some(endpoint) => endpoint.clone(),
            None => {
                let profile = shared.load(&context).await.map_err(failed)?;
                let urls = [context.env_var("AWS_ENDPOINT_URL_EC2"), profile.endpoint_url().map(str::to_owned)];
                let url = urls.into_iter().flatten().find(|url| !url.is_empty());
                flags::endpoint(&url.unwrap_or_else(|| default_endpoint(&region))).map_err(Error::Endpoint)?
            }
        };
        tracing::info!(%region, %endpoint, "using the EC2 API");
        Ok(Self { signer: signer(&context, &region), context, region, endpoint, has_had_credentials: false, reporter })
    }

    /// The tables that exist among `ids`. A filter is used because a list of IDs fails as a whole if one is missing.
    pub(crate) async fn tables(&mut self, ids: &[String]) -> Result<Vec<Table>, ApiError> {
        self.list(TABLES, "route-table-id", ids).await
    }

    /// The interfaces for which the filter `name` has one of the `values`.
    pub(crate) async fn interfaces(&mut self, name: &str, values: &[String]) -> Result<Vec<Interface>, ApiError> {
        self.list(INTERFACES, name, values).await
    }

    pub(crate) async fn change(&mut self, table: &str, change: Change, interface: &str) -> Result<(), ApiError> {
        let key = match change.destination {
            IpNet::V4(_) => "DestinationCidrBlock",
            IpNet::V6(_) => "DestinationIpv6CidrBlock",
        };
        let mut form = field("RouteTableId", table) + &field(key, &change.destination.to_string());
        if change.action != Action::Delete {
            form += &field("NetworkInterfaceId", interface);
        }
        // A replacement or deletion that may have been executed is not repeated: the route may be another node's by now.
        let (action, is_repeatable) = match change.action {
            Action::Create => ("CreateRoute", true),
            Action::Replace => ("ReplaceRoute", false),
            Action::Delete => ("DeleteRoute", false),
        };
        self.call(action, &form, is_repeatable).await.map(drop)
    }

    /// Reads all pages. Without filter values it sends nothing, since that would list the whole account.
    async fn list<T>(&mut self, listing: Listing<T>, name: &str, values: &[String]) -> Result<Vec<T>, ApiError> {
        let Listing { action, page_size, filter_values, decode } = listing;
        let malformed = |cause: String| ApiError::new(action, Kind::Malformed, &cause);
        let (mut items, mut pages, mut bytes) = (Vec::new(), 0, 0);
        for values in values.chunks(filter_values) {
            let mut form = field("MaxResults", &page_size.to_string()) + &field("Filter.1.Name", name);
            form.extend(
                values.iter().zip(1..).map(|(value, number)| field(&format!("Filter.1.Value.{number}"), value)),
            );
            let mut token = Some(String::new());
            while let Some(position) = token {
                if pages >= MAX_PAGES || bytes > MAX_LISTING_BYTES {
                    return Err(malformed(format!(
                        "the listing exceeds {MAX_PAGES} pages or {MAX_LISTING_BYTES} bytes"
                    )));
                }
                let body = self.call(action, &format!("{form}{position}"), true).await?;
                let page = decode(&body).map_err(|error| malformed(format!("invalid response: {error}")))?;
                (pages, bytes) = (pages + 1, bytes + body.len());
                items.extend(page.items);
                token = page.next.map(|next| field("NextToken", &next));
            }
        }
        Ok(items)
    }

    async fn call(&mut self, action: &'static str, form: &str, is_repeatable: bool) -> Result<Bytes, ApiError> {
        let body = Bytes::from(format!("Action={action}&Version={API_VERSION}{form}"));
        let mut attempt = 0;
        loop {
            let result = self.send(action, body.clone()).await;
            self.reporter.count_request(result.as_ref().err().map(|error| error.kind));
            let error = match result {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let may_retry = match error.kind {
                Kind::Throttled => true,
                Kind::Unavailable => is_repeatable,
                // The signer keeps credentials until they expire, but those from a file have no expiry date.
                Kind::Credentials | Kind::Denied => {
                    self.signer = signer(&self.context, &self.region);
                    attempt == 0 && error.kind == Kind::Credentials
                }
                _ => false,
            };
            if !may_retry || attempt + 1 == MAX_ATTEMPTS {
                return Err(error);
            }
            tracing::debug!(%error, "retrying a request");
            tokio::time::sleep(backoff(FIRST_RETRY, attempt, Duration::MAX)).await;
            attempt += 1;
        }
    }

    async fn send(&mut self, action: &'static str, body: Bytes) -> Result<Bytes, ApiError> {
        let failed = |kind, cause: String| ApiError::new(action, kind, &cause);
        let request = Request::post(self.endpoint.clone())
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded; charset=utf-8")
            // Otherwise reqsign signs `UNSIGNED-PAYLOAD`, which leaves the parameters out of the signature.
            .header("x-amz-content-sha256", data_encoding::HEXLOWER.encode(digest(&SHA256, &body).as_ref()))
            .body(body);
        let (mut head, body) = request.map_err(|error| failed(Kind::Malformed, error.to_string()))?.into_parts();
        let signed = self.signer.sign(&mut head, None).await;
        // A source that has worked, such as the metadata service, may be down briefly.
        let kind = if self.has_had_credentials { Kind::Refresh } else { Kind::Credentials };
        signed.map_err(|error| failed(kind, format!("found no usable credentials ({error})")))?;
        self.has_had_credentials = true;
        let response = self.context.http_send(Request::from_parts(head, body)).await;
        let response = response.map_err(|error| failed(Kind::Unavailable, format!("{}: {error}", self.endpoint)))?;
        if response.status().is_success() {
            Ok(response.into_body())
        } else {
            Err(ApiError::from_response(action, response.status(), response.body()))
        }
    }
}

fn signer(context: &Context, region: &str) -> Signer<Credential> {
    Signer::new(context.clone(), DefaultCredentialProvider::new(), RequestSigner::new("ec2", region))
}

fn default_endpoint(region: &str) -> String {
    let partition = PARTITIONS.iter().find(|(start, _)| region.starts_with(start));
    format!("https://ec2.{region}.{}", partition.map_or("amazonaws.com", |(_, domain)| domain))
}

fn field(name: &str, value: &str) -> String {
    format!("&{name}={}", utf8_percent_encode(value, ESCAPED))
}
