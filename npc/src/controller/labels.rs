//! Exchanges pod labels with other clusters through the daemon. Only requested labels are published.

use meshwork_api::policy::LabelExchange;
use meshwork_api::quota::divide;
use meshwork_npc::labels::Labels;
use meshwork_npc::{Source, World};
use meshwork_wire::labels::{LabelKeys, LabelRecord};

use super::{LinkedPod, State};

/// Above a node's publication limit, and below the daemon's request size limit.
const MAX_BYTES: usize = 7 << 19;

/// Per-pod overhead in addition to its labels.
const POD_BYTES: usize = 144;

/// The JSON punctuation of one label.
const LABEL_BYTES: usize = 6;

/// The keys that local policies need, and the local labels that other clusters request. Skips pods that the API server has not
/// reported yet.
pub(super) fn exchange(state: &mut State, has_server: bool) -> LabelExchange {
    let asked = state.sources.ask().clone();
    let Some(of_us) = state.sources.here().map(|here| &here.asked).filter(|asked| !asked.is_empty()) else {
        return LabelExchange { asked, pods: Vec::new() };
    };
    let is_known =
        |pod: &&LinkedPod| !has_server || !pod.from_runtime || state.sources.tells_of(Source::Cluster, &pod.name);
    let world = state.sources.world();
    let told = state.links.values().filter(is_known).filter_map(|pod| Some((pod, answer(world, pod, of_us)?)));
    let (told, _) = divide(&mut { MAX_BYTES }, told, |(pod, labels)| (pod.name.namespace.as_str(), size(labels)));
    LabelExchange { asked, pods: told.into_iter().map(|(pod, labels)| (pod.key.clone(), labels)).collect() }
}

fn answer(world: &World, pod: &LinkedPod, asked: &LabelKeys) -> Option<LabelRecord> {
    let labels = world.pods.get(&pod.name)?.labels.clone();
    let namespace = world.namespace_labels(&pod.name.namespace);
    Some(LabelRecord { pod: labels, namespace }.answer(asked))
}

fn size(labels: &LabelRecord) -> usize {
    let of = |labels: &Labels| labels.iter().map(|(name, value)| name.len() + value.len() + LABEL_BYTES).sum::<usize>();
    POD_BYTES + of(&labels.pod) + of(&labels.namespace)
}
