//! Redirects received frames to another interface's receive path (tc-mirred(8)).

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionMirrorOption, TcActionOption, TcActionType, TcAttribute, TcFilterU32Option,
    TcHandle, TcMessage, TcMirror, TcMirrorActionType, TcOption, TcU32Key, TcU32Selector, TcU32SelectorFlags,
};

use super::Netlink;
use crate::Result;

const INGRESS_QDISC: TcHandle = TcHandle { major: u16::MAX, minor: 0 };

impl Netlink {
    /// Makes every frame that `from` receives arrive on `to` instead. `from` must have no ingress qdisc yet.
    pub(crate) fn redirect_ingress(&mut self, from: u32, to: u32) -> Result<()> {
        const FLAGS: u16 = NLM_F_CREATE | NLM_F_EXCL;
        let mut qdisc = TcMessage::with_index(from.cast_signed());
        (qdisc.header.parent, qdisc.header.handle) = (TcHandle::INGRESS, INGRESS_QDISC);
        qdisc.attributes.push(TcAttribute::Kind("ingress".into()));
        self.request(RouteNetlinkMessage::NewQueueDiscipline(qdisc), FLAGS, "add an ingress qdisc (sch_ingress)")?;

        // One key with an empty mask matches everything.
        let mut selector = TcU32Selector::default();
        (selector.flags, selector.nkeys, selector.keys) = (TcU32SelectorFlags::Terminal, 1, vec![TcU32Key::default()]);
        let mut mirror = TcMirror::default();
        (mirror.generic.action, mirror.eaction) = (TcActionType::Stolen, TcMirrorActionType::IngressRedir);
        mirror.ifindex = to;
        let mut action = TcAction::default();
        action.attributes = vec![
            TcActionAttribute::Kind("mirred".into()),
            TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Parms(mirror))]),
        ];
        let options = [TcFilterU32Option::Selector(selector), TcFilterU32Option::Action(vec![action])];
        let mut filter = TcMessage::with_index(from.cast_signed());
        (filter.header.parent, filter.header.info) = (INGRESS_QDISC, (libc::ETH_P_ALL as u16).to_be().into());
        filter.attributes =
            vec![TcAttribute::Kind("u32".into()), TcAttribute::Options(options.map(TcOption::U32).into())];
        self.request(RouteNetlinkMessage::NewTrafficFilter(filter), FLAGS, "add a tc redirect (cls_u32, act_mirred)")
    }
}
