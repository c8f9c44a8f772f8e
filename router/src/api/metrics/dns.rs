//! Converts the DNS server's counters to metrics.

use std::fmt;

use meshwork_dns::{LATENCY_BUCKETS_US, MetricsSnapshot};
use prometheus_client::encoding::{EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;

/// A histogram whose buckets the DNS server has already filled.
#[derive(Debug)]
struct Latency(MetricsSnapshot);

impl EncodeMetric for Latency {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let bounds = LATENCY_BUCKETS_US.iter().map(|bound| *bound as f64 / 1e6).chain([f64::MAX]);
        let buckets: Vec<(f64, u64)> = bounds.zip(self.0.times.iter().copied()).collect();
        encoder.encode_histogram::<NoLabelSet>(self.0.time.as_secs_f64(), self.0.times.iter().sum(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

pub(super) fn register(registry: &mut Registry, counted: MetricsSnapshot) {
    let queries = Family::<[(&str, &str); 3], Counter>::default();
    for &([zone, kind, result], count) in &counted.questions {
        queries.get_or_create(&[("zone", zone), ("type", kind), ("result", result)]).inc_by(count);
    }
    registry.register("dns_queries", "DNS queries by zone, type and result", queries.clone());
    registry.register("dns_questions", "Alias of meshwork_dns_queries_total", queries);
    for (name, help, count) in [
        ("dns_refused", "Invalid DNS messages, and queries from clients that are not allowed", counted.refused),
        ("dns_cache_hits", "DNS queries answered from the cache", counted.remembered),
        ("dns_remembered", "Alias of meshwork_dns_cache_hits_total", counted.remembered),
        ("dns_stale", "Expired DNS answers served during an upstream failure", counted.stale),
    ] {
        registry.register(name, help, ConstCounter::new(count));
    }
    registry.register("dns_answer_seconds", "DNS response time in seconds", Latency(counted));
}

#[cfg(test)]
mod tests {
    use prometheus_client::encoding::text::encode;

    use super::*;

    #[test]
    fn released_names_report_the_same_values_as_standard_names() {
        let (mut registry, mut text) = (Registry::default(), String::new());
        let questions = vec![(["mesh", "A", "answer"], 7)];
        register(&mut registry, MetricsSnapshot { questions, remembered: 3, ..MetricsSnapshot::default() });
        encode(&mut text, &registry).unwrap();
        for sample in [
            r#"dns_queries_total{zone="mesh",type="A",result="answer"} 7"#,
            r#"dns_questions_total{zone="mesh",type="A",result="answer"} 7"#,
            "dns_cache_hits_total 3",
            "dns_remembered_total 3",
        ] {
            assert!(text.lines().any(|line| line == sample), "{sample} is missing from:\n{text}");
        }
    }
}
