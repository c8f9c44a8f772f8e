//! A pod with a packet socket chooses where its packet's checksum is written. The receiving pod counts with nftables.

use meshwork_lab::{Lab, Pod};

use crate::support::{wait_for_ping, wait_until};

/// Sends a UDP datagram to port 4001 with a virtio-net header. Arguments: the gateway's MAC address, the IPv6 source and
/// destination, and the checksum's start in the IP packet and its offset.
const SEND: &str = "
import socket, struct, sys
mac, source, destination, start, offset = sys.argv[1:]
addresses = b''.join(socket.inet_pton(socket.AF_INET6, address) for address in (source, destination))
packet = struct.pack('!IHBB', 6 << 28, 40, 17, 64) + addresses + struct.pack('!HHHH', 4000, 4001, 40, 1) + bytes(32)
ethernet = bytes.fromhex(mac.replace(':', '') + '020000000077' + '86dd')
SOL_PACKET, PACKET_VNET_HDR, NEEDS_CHECKSUM = 263, 15, 1
sender = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
sender.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
offload = struct.pack('=BBHHHH', NEEDS_CHECKSUM, 0, 0, 0, len(ethernet) + int(start), int(offset))
try:
    sender.sendto(offload + ethernet + packet, ('eth0', 0x86dd))
except OSError:
    pass  # The kernel may refuse the position itself.
";

/// Returns how many datagrams arrive with another source address, and with another port.
fn altered(sender: &Pod, receiver: &Pod) -> [u64; 2] {
    wait_for_ping(sender, receiver);
    let [source, destination] = [sender, receiver].map(|pod| pod.ipv6().unwrap().to_string());
    sender.exec(["ping", "-c1", "-w20", &destination]).unwrap();
    let rules = format!(
        "table ip6 seen {{ counter source {{}}; counter port {{}}; counter intact {{}}; chain input {{
            type filter hook prerouting priority raw; udp sport != 4000 return; meta l4proto != udp return;
            ip6 saddr != {source} counter name source return; udp dport != 4001 counter name port return; counter name intact;
        }}; }}"
    );
    receiver.exec(["nft", &rules]).unwrap();
    let word_after =
        |text: String, key| text.split_whitespace().skip_while(|word| *word != key).nth(1).unwrap().to_owned();
    let mac = word_after(sender.exec(["ip", "-6", "neighbour", "show", "fe80::1"]).unwrap(), "lladdr");
    let count = |name| -> u64 {
        word_after(receiver.exec(["nft", "list", "counter", "ip6", "seen", name]).unwrap(), "packets").parse().unwrap()
    };
    // The last position is the right one. That datagram is the positive control, and follows the others in their flow.
    for (start, offset) in [("22", "0"), ("40", "2"), ("40", "6")] {
        sender.exec(["python3", "-c", SEND, &mac, &source, &destination, start, offset]).unwrap();
    }
    wait_until("the correct datagram", || count("intact") > 0);
    ["source", "port"].map(count)
}

#[test]
fn the_tunnel_writes_no_checksum_over_a_source_address_or_a_port() {
    let lab = Lab::build("offload").unwrap().hosts(2).up().unwrap();
    let [sender, receiver] = [1, 2].map(|number| lab.host(number).pod("pod").unwrap());
    assert_eq!(altered(&sender, &receiver), [0, 0]);
}
