//! Services, EndpointSlices and the Node, as the service proxy reads them.

const SEED: &str = r#"[{"status":{"addresses":[{"address":"192.0.2.1"}]}},
[{"metadata":{"name":"a"},"spec":{"type":"LoadBalancer","clusterIPs":["10.96.0.1","fd00::1"],"externalIPs":["192.0.2.9"],
"ports":[{"port":80,"nodePort":30080}],"externalTrafficPolicy":"Local","healthCheckNodePort":30081,"sessionAffinity":"ClientIP",
"loadBalancerSourceRanges":["192.0.2.0/24","::/0"]},"status":{"loadBalancer":{"ingress":[{"ip":"192.0.2.8"}]}}}],
[{"metadata":{"name":"b","labels":{"kubernetes.io/service-name":"a"}},"ports":[{"port":8080}],"endpoints":[
{"addresses":["10.32.0.2"],"nodeName":"node","hints":{"forNodes":[{"name":"node"}]}},
{"addresses":["fd01::2"],"conditions":{"ready":false,"terminating":true}}]}]]"#;

pub(super) fn run(bytes: &[u8]) {
    meshwork_router::plan_service_objects(bytes);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    assert!(meshwork_router::plan_service_objects(SEED.as_bytes()) > 0, "the seed is valid");
    vec![SEED.into()]
}
