//! Additional sockets beside a bound one: an `SO_REUSEPORT` group steered by classic BPF (socket(7)), and source ports.
//!
//! They are created in the calling thread's network namespace, which must be that of the first socket.

use std::io;

use libc::{BPF_A, BPF_ABS, BPF_ALU, BPF_B, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_RSH, sock_filter};
use rustix::net::sockopt;

use super::socket::{UdpSocket, open};
use crate::sockopt::attach_program;

/// Selects the member of a group that receives a datagram. Members are numbered in the order they joined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Steering {
    /// The first socket receives everything.
    First,
    /// The upper four bits of a payload byte give the number. A GRO batch follows its first datagram.
    ByNibble {
        /// Datagrams that start with another byte go to the first socket.
        first_byte: u8,
        /// The position of the byte with the number.
        offset: u8,
    },
}

const fn instruction(code: u32, operand: u8) -> sock_filter {
    sock_filter { code: code as u16, jt: 0, jf: 0, k: operand as u32 }
}

const RETURN_ZERO: sock_filter = instruction(BPF_RET | BPF_K, 0);

impl UdpSocket {
    /// Binds `count` more sockets to this one's address, and selects [`Steering::First`].
    pub fn open_group(&self, count: usize) -> io::Result<Vec<Self>> {
        sockopt::set_socket_reuseport(self, true)?;
        let mut members = Vec::with_capacity(count);
        for index in 0..count {
            let member = open(self.local_address(), true)?;
            // With FREEBIND, IPv6 would send from a source address that the host does not have, instead of failing.
            sockopt::set_ip_freebind(&member, false)?;
            members.push(member);
            // The kernel accepts a program only once the group exists.
            if index == 0 {
                self.steer(Steering::First)?;
            }
        }
        Ok(members)
    }

    /// Atomically replaces the steering rule of this socket's group.
    pub fn steer(&self, steering: Steering) -> io::Result<()> {
        let program: &[sock_filter] = match steering {
            Steering::First => &[RETURN_ZERO],
            Steering::ByNibble { first_byte, offset } => &[
                instruction(BPF_LD | BPF_B | BPF_ABS, 0),
                sock_filter { jf: 3, ..instruction(BPF_JMP | BPF_JEQ | BPF_K, first_byte) },
                instruction(BPF_LD | BPF_B | BPF_ABS, offset),
                instruction(BPF_ALU | BPF_RSH | BPF_K, 4),
                instruction(BPF_RET | BPF_A, 0),
                RETURN_ZERO,
            ],
        };
        attach_program(self, libc::SO_ATTACH_REUSEPORT_CBPF, program)
    }

    /// Binds an ephemeral port on this socket's address. It silently discards whatever it receives.
    pub fn open_source_port(&self) -> io::Result<Self> {
        let mut address = self.local_address();
        address.set_port(0);
        let socket = open(address, false)?;
        attach_program(&socket, libc::SO_ATTACH_FILTER, &[RETURN_ZERO])?;
        Ok(socket)
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSlice;
    use std::os::fd::AsFd;
    use std::time::Duration;

    use super::*;
    use crate::udp::{BindError, ReceiveBatch};
    use crate::wake::Wake;

    #[test]
    fn steers_by_payload_and_keeps_the_port_exclusive() {
        let first = UdpSocket::bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let sender = first.open_source_port().unwrap();
        let assert_arrives = |datagram: &[u8], socket: &UdpSocket| {
            sender.send_segments(first.local_address(), None, &[IoSlice::new(datagram)], 100).unwrap();
            Wake::new().unwrap().wait_readable(socket.as_fd(), Some(Duration::from_secs(5))).unwrap();
            assert_eq!(socket.receive(&mut ReceiveBatch::new(4)).unwrap(), 1, "{datagram:?}");
        };
        // The second group stands for a successor's.
        for _ in 0..2 {
            let members = first.open_group(3).unwrap();
            assert_arrives(&[4, 0, 0x21], &first);
            first.steer(Steering::ByNibble { first_byte: 4, offset: 2 }).unwrap();
            (1..).zip(&members).for_each(|(number, member)| assert_arrives(&[4, 0, number << 4 | 1], member));
            assert_arrives(&[5, 0, 0x21], &first);
            assert_arrives(&[4], &first);
            assert!(matches!(UdpSocket::bind(first.local_address()), Err(BindError::InUse(_))));
        }
    }

    #[test]
    fn no_socket_sends_from_an_address_that_the_host_lacks() {
        let first = UdpSocket::bind("[::]:0".parse().unwrap()).unwrap();
        let (members, port) = (first.open_group(1).unwrap(), first.open_source_port().unwrap());
        for loopback in ["127.0.0.1:0", "[::1]:0"] {
            let receiver = std::net::UdpSocket::bind(loopback).unwrap();
            receiver.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            let to = receiver.local_addr().unwrap();
            for (sender, source) in [&first, &members[0], &port]
                .into_iter()
                .flat_map(|sender| ["192.0.2.1", "2001:db8::1"].map(|source| (sender, source.parse().unwrap())))
            {
                sender.send_segments(to, Some(source), &[IoSlice::new(b"data")], 100).unwrap();
                assert_eq!(receiver.recv_from(&mut [0; 8]).unwrap().1.ip(), to.ip(), "from {source}");
            }
        }
    }
}
