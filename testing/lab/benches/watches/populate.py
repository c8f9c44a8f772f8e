#!/usr/bin/env python3
"""Fills the benchmark's cluster, or updates one object of a kind for each Node.

usage: populate.py KUBECONFIG create|Pod|Node|Service NODES PODS_PER_NODE

There is one Deployment's worth of Pods, with a Service, for each Node. The API server creates one object of each kind, which
gives it the real defaults and managedFields. Copies with their own names, addresses and random identifiers are written straight
to etcd, which takes a fraction of the time.
"""

import base64
import json
import random
import ssl
import sys
import urllib.request
import uuid
from collections.abc import Callable
from ipaddress import IPv4Address
from pathlib import Path
from typing import Any

Object = dict[str, Any]

KUBECONFIG = json.loads(Path(sys.argv[1]).read_text())
CLUSTER = KUBECONFIG["clusters"][0]["cluster"]
TLS = ssl.create_default_context(cafile=CLUSTER["certificate-authority"])
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=TLS))
ACTION, NODES, REPLICAS = sys.argv[2], int(sys.argv[3]), int(sys.argv[4])
NAMESPACES = 50
# etcd accepts 128 operations and 1.5 MiB in a transaction.
BATCH = 50


def api(method: str, path: str, body: Object) -> Any:
    headers = {
        "Authorization": "Bearer " + KUBECONFIG["users"][0]["user"]["token"],
        "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
    }
    request = urllib.request.Request(CLUSTER["server"] + path, json.dumps(body).encode(), headers, method=method)
    return json.load(OPENER.open(request))


def uid() -> str:
    return str(uuid.UUID(bytes=random.randbytes(16)))


def digest(seed: str) -> str:
    return random.Random(seed).randbytes(32).hex()


def address(base: str, index: int) -> str:
    return str(IPv4Address(base) + index)


def time() -> str:
    return f"2026-01-01T{random.randrange(24):02}:{random.randrange(60):02}:{random.randrange(60):02}Z"


def metadata(app: int, name: str, labels: Object) -> Object:
    return {"name": name, "namespace": f"team-{app % NAMESPACES}", "labels": labels}


def pod(index: int) -> Object:
    app, host = index // REPLICAS, index % NODES
    name, ip, started = f"app-{app}", address("10.40.0.1", index), time()
    revision, image = digest(name), f"registry.example/{name}"
    labels = {"app": name, "app.kubernetes.io/name": name, "version": "v1", "pod-template-hash": revision[:10]}
    owner = {"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": name, "uid": str(uuid.UUID(revision[:32]))}
    container = {
        "name": "app",
        "image": f"{image}:1.0",
        "ports": [{"name": "http", "containerPort": 8080}],
        "env": [{"name": f"SETTING_{number}", "value": revision[number : number + 12]} for number in range(4)],
        "resources": {"requests": {"cpu": "100m", "memory": "128Mi"}},
        "readinessProbe": {"httpGet": {"path": "/ready", "port": 8080}},
    }
    state = {
        "name": "app",
        "ready": True,
        "state": {"running": {"startedAt": started}},
        "image": f"{image}:1.0",
        "imageID": f"{image}@sha256:{revision}",
        "containerID": f"containerd://{random.randbytes(32).hex()}",
    }
    conditions = ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
    return {
        "metadata": metadata(app, f"{name}-{revision[:10]}-{index:05}", labels) | {"ownerReferences": [owner]},
        "spec": {"nodeName": f"node-{host}", "containers": [container]},
        "status": {
            "phase": "Running",
            "conditions": [{"type": kind, "status": "True", "lastTransitionTime": started} for kind in conditions],
            "hostIP": address("198.18.0.1", host),
            "podIP": ip,
            "podIPs": [{"ip": ip}],
            "startTime": started,
            "containerStatuses": [state],
        },
    }


def node(index: int) -> Object:
    name, resources = f"node-{index}", {"cpu": "8", "memory": "32Gi", "pods": "110"}
    labels = {"kubernetes.io/hostname": name, "kubernetes.io/os": "linux", "kubernetes.io/arch": "amd64"}
    times = {"lastHeartbeatTime": time(), "lastTransitionTime": time()}
    apps = [f"app-{(index + replica * NODES) // REPLICAS}" for replica in range(REPLICAS)]
    images = [[f"registry.example/{app}@sha256:{digest(app)}", f"registry.example/{app}:1.0"] for app in apps]
    return {
        "metadata": {"name": name, "labels": labels | {"topology.kubernetes.io/zone": f"zone-{index % 3}"}},
        "status": {
            "addresses": [{"type": "InternalIP", "address": address("198.18.0.1", index)}],
            "capacity": resources,
            "allocatable": resources,
            "conditions": [
                {"type": kind, "status": str(kind == "Ready"), "reason": f"Kubelet{kind}"} | times
                for kind in ["MemoryPressure", "DiskPressure", "PIDPressure", "Ready"]
            ],
            "nodeInfo": {"machineID": uid(), "systemUUID": uid(), "bootID": uid()},
            "images": [{"names": names, "sizeBytes": 50_000_000} for names in images],
        },
    }


def service(app: int) -> Object:
    ip, labels = address("10.96.1.0", app), {"app": f"app-{app}"}
    return {
        "metadata": metadata(app, f"app-{app}", labels),
        "spec": {"clusterIP": ip, "clusterIPs": [ip], "selector": labels, "ports": [{"name": "http", "port": 80}]},
    }


def endpoint_slice(app: int) -> Object:
    endpoints = [
        {
            "addresses": [address("10.40.0.1", index)],
            "conditions": {"ready": True, "serving": True, "terminating": False},
            "nodeName": f"node-{index % NODES}",
            "targetRef": {"kind": "Pod", "name": f"app-{app}-{index:05}", "uid": uid()},
        }
        for index in range(app * REPLICAS, (app + 1) * REPLICAS)
    ]
    return {
        "metadata": metadata(app, f"app-{app}", {"kubernetes.io/service-name": f"app-{app}"}),
        "addressType": "IPv4",
        "ports": [{"name": "http", "port": 8080}],
        "endpoints": endpoints,
    }


def write(build: Callable[[int], Object], collection: str, prefix: str, count: int) -> None:
    first = build(0)
    path = f"{collection}/{first['metadata']['name']}"
    if ACTION == "create":
        api("POST", collection, {key: value for key, value in first.items() if key != "status"})
        if "status" in first:
            api("PATCH", f"{path}/status", {"status": first["status"]})
    template = api("GET", path, {})
    del template["metadata"]["resourceVersion"]

    def put(index: int) -> Object:
        own = build(index)
        own["metadata"]["uid"] = str(uuid.uuid5(uuid.NAMESPACE_URL, f"{prefix}/{index}"))
        # The server applies the defaults within lists when it reads the object.
        copy = template | {key: template[key] | part if isinstance(part, dict) else part for key, part in own.items()}
        key = "/".join(filter(None, ["/registry", prefix, own["metadata"].get("namespace"), own["metadata"]["name"]]))
        entry = {"key": key, "value": json.dumps(copy, separators=(",", ":"))}
        return {"requestPut": {name: base64.b64encode(text.encode()).decode() for name, text in entry.items()}}

    # Watches need a revision of its own for each update.
    batch = BATCH if ACTION == "create" else 1
    for start in range(0, count, batch):
        puts = [put(index) for index in range(start, min(start + batch, count))]
        OPENER.open("http://127.0.0.1:2379/v3/kv/txn", json.dumps({"success": puts}).encode()).read()


def main() -> None:
    random.seed(ACTION)
    core, discovery = "/api/v1/namespaces/team-0", "/apis/discovery.k8s.io/v1/namespaces/team-0"
    if ACTION == "create":
        for number in range(NAMESPACES):
            api("POST", "/api/v1/namespaces", {"metadata": {"name": f"team-{number}"}})
        write(endpoint_slice, f"{discovery}/endpointslices", "endpointslices", NODES)
    if ACTION in ("create", "Pod"):
        write(pod, f"{core}/pods", "pods", NODES * REPLICAS if ACTION == "create" else NODES)
    if ACTION in ("create", "Node"):
        write(node, "/api/v1/nodes", "minions", NODES)
    if ACTION in ("create", "Service"):
        write(service, f"{core}/services", "services/specs", NODES)


if __name__ == "__main__":
    main()
