//! A sorted map of JSON objects, compressed in chunks because neighbours such as a Deployment's Pods are nearly identical.
//! The chunk that was used last stays uncompressed, so a list, which is sorted, compresses each chunk about once.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::Arc;

use flate2::Compression;
use flate2::bufread::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use crate::ObjectKey;

/// A larger chunk is split. This is the window of DEFLATE.
const MAX_CHUNK_BYTES: usize = 32 * 1024;

type Chunk = BTreeMap<ObjectKey, Box<RawValue>>;

/// Clones share the compressed chunks. It is serialized as a list of the objects.
#[derive(Clone)]
pub(crate) struct ObjectMap {
    /// By the lower bound of their keys, starting with `None`. The open chunk's entry is out of date.
    chunks: BTreeMap<Option<ObjectKey>, Arc<[u8]>>,
    open_bound: Option<ObjectKey>,
    open: Chunk,
    json_bytes: usize,
}

impl ObjectMap {
    pub(crate) fn new() -> Self {
        Self { chunks: [(None, Arc::default())].into(), open_bound: None, open: Chunk::new(), json_bytes: 0 }
    }

    pub(crate) const fn json_bytes(&self) -> usize {
        self.json_bytes
    }

    pub(crate) fn contains(&mut self, key: &ObjectKey) -> bool {
        self.open_chunk_of(key).contains_key(key)
    }

    /// Returns whether the object is new or changed.
    pub(crate) fn insert(&mut self, key: ObjectKey, json: Box<RawValue>) -> bool {
        let is_changed = self.remove(&key).is_none_or(|before| before.get() != json.get());
        self.json_bytes += json.get().len();
        self.open.insert(key, json);
        if self.open.len() > 1
            && self.open.values().map(|json| json.get().len()).sum::<usize>() > MAX_CHUNK_BYTES
            && let Some(middle) = self.open.keys().nth(self.open.len() / 2).cloned()
        {
            let upper = self.open.split_off(&middle);
            self.replace_open(Some(middle), upper);
        }
        is_changed
    }

    pub(crate) fn remove(&mut self, key: &ObjectKey) -> Option<Box<RawValue>> {
        self.open_chunk_of(key).remove(key).inspect(|json| self.json_bytes -= json.get().len())
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (ObjectKey, Box<RawValue>)> {
        let chunks = self.chunks.iter();
        chunks.flat_map(|(bound, bytes)| if *bound == self.open_bound { self.open.clone() } else { decompress(bytes) })
    }

    fn open_chunk_of(&mut self, key: &ObjectKey) -> &mut Chunk {
        let (bound, bytes) = self.chunks.range(..=Some(key.clone())).next_back().expect("the first chunk is unbounded");
        if *bound != self.open_bound {
            self.replace_open(bound.clone(), decompress(bytes));
        }
        &mut self.open
    }

    fn replace_open(&mut self, bound: Option<ObjectKey>, chunk: Chunk) {
        self.chunks.insert(bound.clone(), Arc::default());
        let (bound, chunk) = (std::mem::replace(&mut self.open_bound, bound), std::mem::replace(&mut self.open, chunk));
        if chunk.is_empty() && bound.is_some() {
            self.chunks.remove(&bound);
        } else {
            self.chunks.insert(bound, compress(&chunk));
        }
    }
}

impl Serialize for ObjectMap {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.iter().map(|(_, json)| json))
    }
}

fn compress(chunk: &Chunk) -> Arc<[u8]> {
    let entries: Vec<_> = chunk.iter().map(|(key, json)| (&key.namespace, &key.name, json)).collect();
    let text = serde_json::to_vec(&entries).expect("strings and JSON are serializable");
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&text).and_then(|()| encoder.finish()).expect("writing to memory cannot fail").into()
}

fn decompress(bytes: &[u8]) -> Chunk {
    let mut text = Vec::new();
    DeflateDecoder::new(bytes).read_to_end(&mut text).expect("`compress` wrote it");
    let entries: Vec<(_, _, _)> = serde_json::from_slice(&text).expect("`compress` wrote it");
    entries.into_iter().map(|(namespace, name, json)| (ObjectKey { namespace, name }, json)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::value::to_raw_value;

    use super::*;

    #[test]
    fn it_behaves_like_a_plain_map() {
        let (mut map, mut model, mut random) = (ObjectMap::new(), BTreeMap::new(), fastrand::Rng::with_seed(1));
        for _ in 0..600 {
            let key = ObjectKey { namespace: random.bool().then(|| "a".to_owned()), name: random.u8(..20).to_string() };
            assert_eq!(map.contains(&key), model.contains_key(&key));
            if random.u8(..3) == 0 {
                assert_eq!(map.remove(&key).is_some(), model.remove(&key).is_some());
            } else {
                let text = key.name.repeat([1, 3000, 20_000][random.usize(..3)]);
                let json = to_raw_value(&text).unwrap();
                assert_eq!(map.insert(key.clone(), json), model.insert(key, text.clone()) != Some(text));
            }
        }
        assert!(map.chunks.len() > 3 && map.iter().map(|(key, _)| key).eq(model.keys().cloned()));
        assert_eq!(map.json_bytes(), model.values().map(|text| text.len() + 2).sum::<usize>());
        assert!(serde_json::json!(map) == serde_json::json!(Vec::from_iter(model.values())));
        model.keys().for_each(|key| assert!(map.remove(key).is_some()));
        assert!(map.chunks.len() <= 2, "empty chunks are dropped");
    }
}
