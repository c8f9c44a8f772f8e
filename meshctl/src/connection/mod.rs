//! `meshctl cluster offer`, `connect` and `disconnect`. Each reads the state of the meshes first, so it can be repeated.

pub(crate) mod arguments;
pub(crate) mod site;

use std::io::{self, IsTerminal};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use ipnet::IpNet;
use meshwork_api::connection::{ConnectRequest, ConnectedCluster, Offer, PlanOptions, Profile, Terms, plan};
use meshwork_api::credentials::TokenRequest;
use meshwork_credentials::address::only_private;

use self::arguments::{ConnectArguments, Consent, DisconnectArguments, OfferArguments};
use self::site::{Call, DnsChange, Site};
use crate::cli::Global;
use crate::membership::credential;
use crate::output::print;
use crate::progress::Progress;
use crate::table::columns;
use crate::units::{age, sanitize};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) fn offer(global: &Global, site: &dyn Site, arguments: &OfferArguments) -> anyhow::Result<()> {
    let profile: Profile = site.call(Call::Profile)?;
    if let Some(obstacle) = profile.obstacles.first() {
        bail!("cannot offer a connection: {obstacle}");
    }
    arguments.name.iter().try_for_each(|name| profile.accepts_name(name)).context("cannot offer a connection")?;
    if let Some(private) = only_private(&profile.addresses).filter(|_| arguments.address.is_empty()) {
        say(&format!(
            "warning: private addresses ({private}) work only inside this network; for a mesh elsewhere, set --address"
        ));
    }
    let addresses = if arguments.address.is_empty() { profile.addresses } else { arguments.address.clone() };
    let request = TokenRequest { ttl_s: arguments.ttl, uses: Some(1), cluster: arguments.name.clone(), addresses };
    let offer: Offer = site.call(Call::Offer(request))?;
    change_dns(dns_changes([site], true, &arguments.consent), &arguments.consent)?;
    say(&format!("the token connects one mesh to this one, and expires in {}", age(arguments.ttl.into())));
    print(global.output, &offer, |offer, _| format!("{}\n", offer.token))
}

/// How the other mesh is reached.
enum Remote<'a> {
    Site(&'a dyn Site),
    Token(Offer),
}

/// One planned connection.
struct Step<'a> {
    remote: Remote<'a>,
    terms: Terms,
    /// What each side has stored already.
    stored: [Option<ConnectedCluster>; 2],
}

/// `others` are the clusters of `--to`.
pub(crate) fn connect(
    global: &Global,
    local: &dyn Site,
    others: &[&dyn Site],
    arguments: &ConnectArguments,
) -> anyhow::Result<()> {
    ensure!(others.len() == arguments.to.len(), "--to works only in `kubectl meshwork`; on a host, use --token-file");
    ensure!(
        !others.is_empty() || arguments.token_file.is_some(),
        "name the other mesh with --token-file, or in `kubectl meshwork` with --to"
    );
    let steps = plan_steps(local, others, arguments).context("cannot connect the clusters")?;
    print(global.output, &Vec::from_iter(steps.iter().map(|step| &step.terms)), |_, _| table(local, &steps))?;
    let dns = dns_changes([local].into_iter().chain(others.iter().copied()), true, &arguments.consent);
    let mut ranges =
        steps.iter().flat_map(|step| step.terms.local.visible_ranges().chain(step.terms.remote.visible_ranges()));
    if ranges.any(|range| matches!(range, IpNet::V4(range) if range.addr().octets()[0] >= 240)) {
        say("a policy that allows everything except the private ranges must also except 240.0.0.0/4");
    }
    if arguments.dry_run {
        dns.iter().for_each(|change| say(&format!("would {}", change.description)));
        return Ok(());
    }
    ensure!(
        agrees(
            "Connect them? All their pods can then reach each other, unless policy forbids it.",
            &arguments.consent
        )?,
        "cancelled; nothing was changed"
    );
    steps.iter().try_for_each(|step| apply(local, step)).context("cannot complete the connection")?;
    change_dns(dns, &arguments.consent)?;
    let deadline = Instant::now() + global.wait_timeout();
    for Step { remote, terms, .. } in &steps {
        wait(local, terms, deadline)?;
        if let Remote::Site(remote) = remote {
            wait(*remote, &terms.mirrored(), deadline)?;
        }
        say(&format!("connected to {}", terms.remote.name));
    }
    Ok(())
}

fn plan_steps<'a>(
    local: &dyn Site,
    others: &[&'a dyn Site],
    arguments: &ConnectArguments,
) -> anyhow::Result<Vec<Step<'a>>> {
    ensure!(
        others.len() <= 1 || arguments.name.is_none() && arguments.address.is_empty(),
        "--name and --address describe one cluster; give only one --to"
    );
    let (mut own, mut remotes) = (local.call::<Profile>(Call::Profile)?, Vec::<(Remote<'_>, Profile)>::new());
    if let Some(file) = &arguments.token_file {
        let mut offer = Offer::default();
        offer.token = credential::read(file, "cluster offer")?;
        remotes.push((Remote::Token(offer.clone()), local.call(Call::Inspect(offer))?));
    }
    for site in others {
        let mut profile: Profile = site.call(Call::Profile)?;
        ensure!(remotes.iter().all(|(_, it)| it.mesh != profile.mesh), "--to names the mesh of {} twice", site.label());
        if !arguments.address.is_empty() {
            profile.addresses.clone_from(&arguments.address);
        }
        remotes.push((Remote::Site(*site), profile));
    }
    let mut options = PlanOptions::default();
    (options.name, options.avoid, options.alias_pool) =
        (arguments.name.clone(), arguments.avoid.clone(), arguments.alias_pool);
    let mut steps = Vec::new();
    for (remote, profile) in remotes {
        let mut terms = plan(&own, &profile, &options)?;
        let stored = [own.connection_to(&profile).cloned(), profile.connection_to(&own).cloned()];
        if stored.iter().any(Option::is_some) {
            say(&format!(
                "the connection to {} exists and keeps its names and aliases; to change those, disconnect first",
                terms.remote.name
            ));
        }
        if !arguments.address.is_empty() {
            terms.remote.addresses.clone_from(&arguments.address);
        }
        if !is_stored(&terms, &stored) {
            check_replacement(own.clone(), &terms)?;
            check_replacement(profile, &terms.mirrored())?;
        }
        let mut planned = ConnectedCluster::default();
        planned.terms = terms.clone();
        own.connections.push(planned);
        steps.push(Step { remote, terms, stored });
    }
    Ok(steps)
}

fn is_stored(terms: &Terms, stored: &[Option<ConnectedCluster>; 2]) -> bool {
    matches!(stored, [Some(own), Some(other)] if own.id == other.id && own.terms == *terms)
}

/// A stored half must not be removed unless the mesh will accept its replacement.
fn check_replacement(mut profile: Profile, terms: &Terms) -> anyhow::Result<()> {
    profile.connections.retain(|it| it.terms.remote.mesh != terms.remote.mesh);
    if let Some(obstacle) = profile.obstacles.first() {
        bail!("in cluster {}, {}", sanitize(&profile.cluster), sanitize(obstacle));
    }
    Ok(profile.accepts(terms)?)
}

fn table(local: &dyn Site, steps: &[Step<'_>]) -> String {
    let mut rows = Vec::new();
    for Step { remote, terms, .. } in steps {
        let remote = if let Remote::Site(site) = remote { site.label() } else { "the token's mesh".to_owned() };
        for (observer, side) in [(local.label(), &terms.remote), (remote, &terms.local)] {
            let ranges = side.ranges.iter().map(|it| (it.range, it.has_alias().then_some(it.seen_as)));
            rows.extend(ranges.chain(side.external_ranges.iter().map(|range| (*range, None))).map(|(range, alias)| {
                let alias = alias.map_or_else(|| "not translated".to_owned(), |alias| alias.to_string());
                [observer.clone(), side.name.clone(), range.to_string(), alias]
            }));
        }
    }
    columns(["SEEN FROM", "CLUSTER", "PODS", "ALIAS"], rows)
}

fn apply(local: &dyn Site, Step { remote, terms, stored }: &Step<'_>) -> anyhow::Result<()> {
    if is_stored(terms, stored) {
        return Ok(());
    }
    // A stored half's secret cannot be read back, so it is replaced.
    let replace = |site: &dyn Site, stored: &Option<ConnectedCluster>, request: &ConnectRequest, terms| {
        stored.iter().try_for_each(|it| {
            site.send(Call::Disconnect { name: it.terms.remote.name.clone(), release: false }).map(drop)
        })?;
        let mut request = Box::new(request.clone());
        request.terms = terms;
        site.send(Call::Connect(request)).map(drop)
    };
    let mut request = ConnectRequest::default();
    match remote {
        Remote::Token(offer) => request.token = Some(offer.token.clone()),
        Remote::Site(remote) => {
            request.secret = Some(crate::secret::random()?.to_hex().to_string());
            replace(*remote, &stored[1], &request, terms.mirrored())?;
        }
    }
    replace(local, &stored[0], &request, terms.clone())
}

/// Waits until the site reaches the other mesh, and all of its running nodes have the connection.
fn wait(site: &dyn Site, terms: &Terms, deadline: Instant) -> anyhow::Result<()> {
    let (label, name) = (site.label(), &terms.remote.name);
    let _progress = Progress::start(format!("{label} to reach {name}"));
    loop {
        let connections = site.call::<Profile>(Call::Profile)?.connections;
        let problem = match connections.iter().find(|it| it.terms.remote.mesh == terms.remote.mesh) {
            Some(it) if it.reachable == 0 => format!(
                "{label} does not reach {name} at {}; open UDP port 6783 on one side, or give a public address with --address",
                terms.remote.addresses.join(", ")
            ),
            Some(it) if it.pending.is_empty() => return Ok(()),
            Some(it) => format!("it is not applied on {}; see `meshctl status` there", it.pending.join(", ")),
            None => format!("it is not applied in {label}; see `meshctl status` there"),
        };
        ensure!(
            Instant::now() < deadline,
            "the connection is stored and the nodes keep trying, but {}",
            sanitize(&problem)
        );
        thread::sleep(POLL_INTERVAL);
    }
}

/// `others` are the clusters of `--from`.
pub(crate) fn disconnect(
    local: &dyn Site,
    others: &[&dyn Site],
    arguments: &DisconnectArguments,
) -> anyhow::Result<()> {
    ensure!(
        others.len() == arguments.from.len(),
        "--from works only in `kubectl meshwork`; on a host, name the cluster"
    );
    let (own, mut removals) =
        (local.call::<Profile>(Call::Profile)?, Vec::from_iter(arguments.name.clone().map(|name| (local, name))));
    for site in others {
        let other: Profile = site.call(Call::Profile)?;
        let halves = [(local, own.connection_to(&other)), (*site, other.connection_to(&own))];
        removals.extend(halves.into_iter().filter_map(|(site, it)| Some((site, it?.terms.remote.name.clone()))));
    }
    match removals.is_empty() {
        true => say("the clusters are not connected"),
        false => ensure!(
            agrees("Disconnect, and end all traffic between the clusters?", &arguments.consent)?,
            "cancelled; nothing was changed"
        ),
    }
    for (site, name) in removals {
        site.send(Call::Disconnect { name: name.clone(), release: arguments.release })?;
        let released = if arguments.release { ", and released its ranges" } else { "" };
        say(&format!("disconnected {} from {name}{released}", site.label()));
    }
    let mut alone = Vec::new();
    for site in [local].into_iter().chain(others.iter().copied()) {
        let profile: Profile = site.call(Call::Profile)?;
        alone.extend((profile.connections.is_empty() && profile.names.len() <= 1).then_some(site));
    }
    change_dns(dns_changes(alone, false, &arguments.consent), &arguments.consent)
}

/// Addresses work without names, so a DNS server that cannot be configured is only a warning.
fn dns_changes<'a>(
    sites: impl IntoIterator<Item = &'a dyn Site>,
    forwards: bool,
    consent: &Consent,
) -> Vec<DnsChange<'a>> {
    let change = |site: &'a dyn Site| {
        site.dns_change(forwards)
            .inspect_err(|error| say(&format!("warning: cannot configure DNS in {}: {error:#}", site.label())))
            .ok()?
    };
    sites.into_iter().filter(|_| !consent.no_dns).filter_map(change).collect()
}

fn change_dns(changes: Vec<DnsChange<'_>>, consent: &Consent) -> anyhow::Result<()> {
    for DnsChange { description, apply } in changes {
        if agrees(&format!("Also {description}?"), consent)? {
            apply().with_context(|| format!("cannot {description}; repeat the command, or use --no-dns"))?;
            say(&format!("done: {description}; it takes effect within a minute"));
        }
    }
    Ok(())
}

/// Asks only on a terminal.
fn agrees(question: &str, consent: &Consent) -> io::Result<bool> {
    if consent.yes || !io::stdin().is_terminal() {
        return Ok(true);
    }
    eprint!("{} [y/N] ", sanitize(question));
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

fn say(text: &str) {
    eprintln!("meshctl: {}", sanitize(text));
}
