//! Merges the ports of a service's exports (KEP-1645): their union, with the first export winning conflicts.

use meshwork_wire::service::{ServicePort, protocol_name};

use super::MAX_PORTS;

/// The ports merged so far.
#[derive(Debug, Default)]
pub(super) struct MergedPorts(Vec<ServicePort>);

impl MergedPorts {
    /// Merges the next export and reports conflicts. Returns the merged index of each of its ports.
    ///
    /// Ports match by name, and otherwise by protocol and number.
    pub(super) fn take(&mut self, published: &[ServicePort], mut differs: impl FnMut(String)) -> Vec<Option<usize>> {
        let index = |port: &ServicePort| {
            protocol_name(port.protocol).filter(|_| port.port > 0)?;
            let is_same_number = |known: &ServicePort| (known.protocol, known.port) == (port.protocol, port.port);
            let same_name = self.0.iter().position(|known| !known.name.is_empty() && known.name == port.name);
            let Some(index) = same_name.or_else(|| self.0.iter().position(is_same_number)) else {
                let has_capacity = self.0.len() < MAX_PORTS;
                self.0.extend(has_capacity.then(|| port.clone()));
                return has_capacity.then(|| self.0.len() - 1);
            };
            let known = &self.0[index];
            if known != port {
                differs(format!("port {} there, and {} here", shown(port), shown(known)));
            }
            (known.protocol == port.protocol).then_some(index)
        };
        published.iter().map(index).collect()
    }

    pub(super) fn into_ports(self) -> Vec<ServicePort> {
        self.0
    }
}

/// Reorders an export's target ports by the indexes that [`MergedPorts::take`] returned.
pub(super) fn rearranged(numbers: &[u16], indexes: &[Option<usize>]) -> Vec<u16> {
    let length = indexes.iter().flatten().max().map_or(0, |last| last + 1);
    let mut ports = vec![0; length];
    for (index, number) in indexes.iter().zip(numbers) {
        if let Some(port) = index.and_then(|index| ports.get_mut(index)).filter(|port| **port == 0) {
            *port = *number;
        }
    }
    ports
}

/// `http 80/tcp`
fn shown(port: &ServicePort) -> String {
    let number = format!("{}/{}", port.port, protocol_name(port.protocol).unwrap_or("?"));
    if port.name.is_empty() { number } else { format!("{} {number}", port.name) }
}
