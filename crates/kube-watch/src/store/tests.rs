use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::MetadataExt;

use serde_json::json;

use super::*;

/// A consumer of two kinds, whose events are appended to `log`.
fn consumer<'a>(cache: &DiskCache, forbid_rollback: bool, log: &'a RefCell<String>) -> Consumer<'a> {
    log.take();
    let listener = move |event: WatchEvent<Value>| {
        log.borrow_mut().push_str(&match event {
            WatchEvent::Put(object) => {
                format!("+{}{}", ObjectKey::of_json(&object).name, object["spec"].as_str().unwrap_or_default())
            }
            WatchEvent::Gone(key) => format!("-{}", key.name),
            WatchEvent::Listed => ".".to_owned(),
        });
        ControlFlow::Continue(())
    };
    let subscriptions =
        [0, 1].map(|index| (index, Subscription::new(Fields::default(), Churn::Low, false, listener))).into();
    Consumer { subscriptions, cache: Some(cache.clone()), forbid_rollback, ..Consumer::default() }
}

fn load(consumers: Vec<Consumer<'_>>) -> Store<'_> {
    Store::load(["services", "endpointslices"].into_iter().map(str::to_owned), consumers)
}

fn start<'a>(cache: &DiskCache, forbid_rollback: bool, log: &'a RefCell<String>) -> Store<'a> {
    load(vec![consumer(cache, forbid_rollback, log)])
}

fn save(store: &mut Store<'_>) {
    let snapshots = store.take_snapshot().unwrap();
    store.finish_save(snapshots.iter().flat_map(Snapshot::save).collect());
}

fn list(store: &mut Store<'_>, index: usize, names: &[&str]) {
    let objects = names.iter().map(|name| json!({ "metadata": { "name": name } }));
    let listed = Event::Listed(objects.clone().map(|object| ObjectKey::of_json(&object)).collect());
    for event in objects.map(|object| Event::Put(ObjectKey::of_json(&object), object)).chain([listed]) {
        assert!(store.handle(index, event).is_continue());
    }
}

#[test]
fn a_cache_may_lack_only_recent_kinds() {
    let (directory, log) = (tempfile::tempdir().unwrap(), RefCell::default());
    let cache = DiskCache::for_test(directory.path(), "a");
    cache.save(&json!({ "services": [{ "metadata": { "name": "a" } }] })).unwrap();
    assert!(!start(&cache, false, &log).has_cached_objects(0));
    let recent = vec!["services".to_owned(), "endpointslices".to_owned()];
    let mut store = load(vec![Consumer { recent, ..consumer(&cache, false, &log) }]);
    (0..2).for_each(|index| assert!(store.handle(index, Event::Failed).is_continue()));
    assert_eq!(log.take(), "+a..");
}

#[test]
fn the_cache_replaces_a_failed_list_but_never_newer_state() {
    let (directory, log) = (tempfile::tempdir().unwrap(), RefCell::default());
    let cache = DiskCache::for_test(directory.path(), "a");
    let mut store = start(&cache, false, &log);
    list(&mut store, 0, &["a", "b"]);
    assert!(store.take_snapshot().is_none(), "one kind is still pending");
    list(&mut store, 1, &["p"]);
    save(&mut store);
    list(&mut store, 1, &["p"]);
    assert!(store.take_snapshot().is_none(), "nothing has changed");

    let start_in_outage = |forbid_rollback| {
        let mut store = start(&cache, forbid_rollback, &log);
        (0..2).for_each(|index| assert!(store.handle(index, Event::Failed).is_continue()));
        store
    };
    list(&mut start_in_outage(true), 0, &["b", "c"]);
    assert_eq!(log.take(), "+a+b.+p.+c-a.");
    assert!(start_in_outage(true).consumers[0].monitor.health().faults[0].contains("older than the installed state"));
    assert_eq!(log.take(), "", "the last list was applied but not saved");
    start_in_outage(false);
    assert_eq!(log.take(), "+a+b.+p.");

    let mut store = start(&cache, false, &log);
    list(&mut store, 0, &[]);
    assert!(store.handle(0, Event::Failed).is_continue());
    assert_eq!(log.take(), ".", "a listed kind is not restored");
}

/// Three consumers of the same kinds. The second forbids a rollback.
struct Three {
    caches: [DiskCache; 3],
    logs: [RefCell<String>; 3],
    _directory: tempfile::TempDir,
}

impl Three {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let caches = ["dns", "proxy", "bgp"].map(|name| DiskCache::for_test(&directory.path().join(name), "a"));
        Self { caches, logs: Default::default(), _directory: directory }
    }

    fn start_in_outage(&self) -> Store<'_> {
        let mut store =
            load((0..3).map(|index| consumer(&self.caches[index], index == 1, &self.logs[index])).collect());
        (0..2).for_each(|index| assert!(store.handle(index, Event::Failed).is_continue()));
        store
    }

    fn events(&self) -> [String; 3] {
        self.logs.each_ref().map(RefCell::take)
    }
}

/// A file of format 1 with one Service.
fn released_file(name: &str) -> String {
    let data = format!(r#"{{"endpointslices":[],"services":[{{"metadata":{{"name":"{name}"}}}}]}}"#);
    format!(r#"{{"format":1,"cluster":"a","sha256":"{}","data":{data}}}"#, crate::cache::sha256(data.as_bytes()))
}

#[test]
fn separate_caches_open_whole_and_become_one_file_of_the_same_format() {
    let three = Three::new();
    for (cache, name) in three.caches.iter().zip(["a", "b"]) {
        fs::create_dir(cache.path().parent().unwrap()).unwrap();
        fs::write(cache.path(), released_file(name)).unwrap();
    }
    let mut store = three.start_in_outage();
    assert_eq!(three.events(), ["+a..", "+b..", ""], "a new consumer gets no objects that may lack its fields");
    list(&mut store, 0, &["b"]);
    list(&mut store, 1, &[]);
    assert_eq!(three.events(), ["+b-a.."; 3]);
    save(&mut store);
    for cache in &three.caches {
        assert_eq!(fs::read_to_string(cache.path()).unwrap(), released_file("b"));
        assert_eq!(fs::metadata(cache.path()).unwrap().nlink(), 3);
    }
    three.caches[0].save(&json!({ "services": [], "endpointslices": [] })).unwrap();
    three.start_in_outage();
    assert_eq!(three.events(), ["..", "+b..", "+b.."], "a separate write leaves the others alone");
}

#[test]
fn changes_are_saved_while_another_shared_kind_comes_from_the_caches() {
    let three = Three::new();
    for (cache, name) in three.caches.iter().zip(["a", "b"]) {
        cache.save(&json!({ "services": [{ "metadata": { "name": name } }], "endpointslices": [] })).unwrap();
    }
    let mut store = three.start_in_outage();
    list(&mut store, 1, &["new"]);
    save(&mut store);
    three.start_in_outage();
    assert_eq!(three.events(), ["+a.+new.", "+b.+new.", ""]);
}

#[test]
fn only_the_consumer_that_forbids_a_rollback_refuses_an_outdated_cache() {
    let three = Three::new();
    let mut store = three.start_in_outage();
    (0..2).for_each(|index| list(&mut store, index, &["a"]));
    save(&mut store);
    list(&mut store, 0, &[]);
    for _ in 0..2 {
        store = three.start_in_outage();
        assert_eq!(three.events(), ["+a.+a.", "", "+a.+a."]);
    }
    list(&mut store, 1, &["a"]);
    assert_eq!(three.events()[1], "+a.");
}

#[test]
fn a_consumer_keeps_its_own_fields_and_waits_only_for_its_own_kinds() {
    let three = Three::new();
    let mut store = three.start_in_outage();
    store.consumers[0].subscriptions.remove(&1);
    store.consumers[0].subscription(0).fields = Fields::new(&[]);
    store.consumers[2].subscription(1).may_skip = true;
    let object = json!({ "metadata": { "name": "a" }, "spec": "!" });
    let key = ObjectKey::of_json(&object);
    for (index, event) in [(0, Event::Put(key.clone(), object)), (0, Event::Listed([key].into())), (1, Event::Skipped)]
    {
        assert!(store.handle(index, event).is_continue());
    }
    assert_eq!(three.events(), ["+a.", "+a!.", "+a!.."]);
    save(&mut store);
    assert_eq!(three.caches.each_ref().map(|cache| cache.path().exists()), [true, false, true]);
}

#[test]
fn a_failed_write_affects_one_consumer_and_a_failed_link_none() {
    let three = Three::new();
    for (index, name) in [(0, "snapshot.new"), (2, "snapshot.link")] {
        fs::create_dir_all(three.caches[index].path().with_file_name(name)).unwrap();
    }
    let mut store = three.start_in_outage();
    (0..2).for_each(|index| list(&mut store, index, &[]));
    save(&mut store);
    assert!(store.consumers.iter().map(|it| it.monitor.health().faults.len()).eq([1, 0, 0]));
    three.start_in_outage();
    assert_eq!(three.events(), ["", "..", ".."]);
}
