//! Runs the tutorial for two clusters. The lab's image stands in for the one that it pulls.

use std::{fs, thread};

use meshwork_lab::Lab;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::two_clusters::WEST_NETWORKS;
use super::{deployed, images};

/// Writes kubeconfig files with the contexts `east` and `west`, and returns their paths.
pub(super) fn kubeconfigs(lab: &Lab, east: &Cluster<'_>, west: &Cluster<'_>) -> [String; 2] {
    [("east", east), ("west", west)].map(|(name, cluster)| {
        let mut config: Value = serde_json::from_slice(&fs::read(cluster.api.kubeconfig()).unwrap()).unwrap();
        ["clusters", "users", "contexts"].into_iter().for_each(|list| config[list][0]["name"] = name.into());
        config["contexts"][0]["context"] = json!({ "cluster": name, "user": name });
        config["current-context"] = "".into();
        let path = lab.host(1).directory().join(name);
        fs::write(&path, config.to_string()).unwrap();
        path.display().to_string()
    })
}

#[test]
#[ignore = "takes minutes: make test-long"]
fn the_tutorial_for_two_clusters_prints_what_it_shows() {
    let lab = Lab::build("tutorial2").unwrap().hosts(2).without_daemons().unwrap();
    let (east, west) = thread::scope(|scope| {
        let west = scope.spawn(|| Cluster::start_on(&lab, 2..=2, WEST_NETWORKS));
        (Cluster::start(&lab, 1), west.join().unwrap())
    });
    let paths = kubeconfigs(&lab, &east, &west);

    let text = fs::read_to_string(deployed("../docs/tutorials/two-clusters.md")).unwrap();
    let (mut printed, mut compared) = (String::new(), 0);
    for block in text.split("```").skip(1).step_by(2) {
        if let Some(shown) = block.strip_prefix("text") {
            assert!(printed.ends_with(shown), "{printed}");
            compared += 1;
        } else {
            let commands = block.strip_prefix("sh\n").unwrap().replace("alpine/socat", images::TOOLS);
            printed = east.shell(&[format!("KUBECONFIG={}\n{commands}", paths.join(":"))]);
        }
    }
    assert_eq!(compared, 1);
}
