//! Removes two kinds of objects that other pod networks leave behind and rtnetlink cannot delete: IP sets
//! (`linux/netfilter/ipset/ip_set.h`) and Open vSwitch datapaths (`linux/openvswitch.h`).

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP};
use netlink_sys::protocols::NETLINK_GENERIC;

use super::netfilter::{Message, NetfilterSocket, Subsystem, attribute, string, text};
use crate::{Error, Result};

/// `IPSET_CMD_*`.
const SET_DESTROY: u16 = 3;
const SET_FLUSH: u16 = 4;
const SET_LIST: u16 = 7;
/// `IPSET_ATTR_*`.
const SET_PROTOCOL: u16 = 1;
const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 6;
/// `IPSET_PROTOCOL_MIN`.
const PROTOCOL_VERSION: u8 = 6;
/// `IPSET_FLAG_LIST_SETNAME`.
const NAMES_ONLY: u32 = 1 << 1;

/// `GENL_ID_CTRL`, with `CTRL_CMD_GETFAMILY` and its attributes.
const CONTROLLER: u16 = 0x10;
const GET_FAMILY: u8 = 3;
const FAMILY_ID: u16 = 1;
const FAMILY_NAME: u16 = 2;
/// `OVS_DP_CMD_DEL`, `OVS_DATAPATH_VERSION` and `OVS_DP_ATTR_NAME`.
const DATAPATH_DELETE: u8 = 2;
const DATAPATH_VERSION: u8 = 2;
const DATAPATH_NAME: u16 = 1;

/// The names of all IP sets; none if the kernel lacks them.
pub fn ip_sets() -> Result<Vec<String>> {
    let flags = attribute(SET_FLAGS, &NAMES_ONLY.to_ne_bytes());
    let mut socket = set_request("list IP sets", SET_LIST, NLM_F_DUMP, &flags)?;
    let mut names = Vec::new();
    loop {
        let datagram = match socket.next() {
            // The answer of nfnetlink for an unknown subsystem.
            Err(error) if error.errno() == Some(libc::EINVAL) => return Ok(names),
            datagram => datagram?,
        };
        for message in Message::all(&datagram) {
            if message.is_last() {
                return Ok(names);
            }
            names.extend(message.attribute(SET_NAME).map(|name| String::from_utf8_lossy(text(&name)).into_owned()));
        }
    }
}

/// Destroys IP sets, which may contain each other. Fails if a firewall rule uses one.
pub fn delete_ip_sets(names: &[String]) -> Result<()> {
    for (operation, command) in [("flush an IP set", SET_FLUSH), ("destroy an IP set", SET_DESTROY)] {
        for name in names {
            absent_is_done(set_request(operation, command, NLM_F_ACK, &string(SET_NAME, name))?.next())?;
        }
    }
    Ok(())
}

/// Deletes an Open vSwitch datapath and its ports. Succeeds if it is absent.
pub fn delete_ovs_datapath(name: &str) -> Result<()> {
    const OPERATION: &str = "delete an Open vSwitch datapath";
    let mut socket = NetfilterSocket::open_protocol(NETLINK_GENERIC, OPERATION)?;
    socket.send_request(CONTROLLER, [GET_FAMILY, 1, 0, 0], 0, &string(FAMILY_NAME, "ovs_datapath"))?;
    let answer = match socket.next() {
        Err(error) if error.is_not_found() => return Ok(()),
        answer => answer?,
    };
    let family = Message::all(&answer).find_map(|message| message.attribute(FAMILY_ID)?.try_into().ok());
    let family =
        family.ok_or_else(|| Error::Malformed { operation: OPERATION.into(), reason: "missing family ID".into() })?;
    // `struct ovs_header` holds an interface index, which is 0 for a lookup by name.
    let payload = [&[0; 4][..], &string(DATAPATH_NAME, name)].concat();
    socket.send_request(u16::from_ne_bytes(family), [DATAPATH_DELETE, DATAPATH_VERSION, 0, 0], NLM_F_ACK, &payload)?;
    absent_is_done(socket.next())
}

fn set_request(operation: &'static str, command: u16, flags: u16, attributes: &[u8]) -> Result<NetfilterSocket> {
    let mut socket = NetfilterSocket::open(operation)?;
    let attributes = [attribute(SET_PROTOCOL, &[PROTOCOL_VERSION]).as_slice(), attributes].concat();
    socket.send_request(Subsystem::IpSet.message(command), [libc::AF_INET as u8, 0, 0, 0], flags, &attributes)?;
    Ok(socket)
}

fn absent_is_done(answer: Result<Vec<u8>>) -> Result<()> {
    match answer {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
