// Prints the class probabilities of a binary LogisticRegression saved by dask_dml.
//
//   node predict.mjs model.zarr '{"mean radius": 14.1, "mean texture": 19.3}'

import { readFileSync } from "node:fs";

const [store, json] = process.argv.slice(2);
const row = JSON.parse(json);

const manifest = readJson(store).attributes.dask_dml;
const folder = manifest.version ? `${store}/${manifest.version}` : store; // set after overwriting
const { estimator, classes, feature_names: names } = manifest.attributes;
if (estimator !== "LogisticRegression" || classes.values.length !== 2 || !names) {
  throw new Error(`${store} is no LogisticRegression for two classes with names of columns`);
}

const coef = readArray("coef", "c/0/0");
let [score] = readArray("intercept", "c/0");
names.forEach((name, i) => {
  if (!Number.isFinite(row[name])) throw new Error(`the row needs a number for "${name}"`);
  score += coef[i] * row[name];
});

const probability = 1 / (1 + Math.exp(-score));
const [first, second] = classes.values;
console.log(JSON.stringify({ [first]: 1 - probability, [second]: probability }));

function readJson(group) {
  return JSON.parse(readFileSync(`${group}/zarr.json`, "utf8"));
}

// Reads a single-chunk float64 array: its values, followed by a 4-byte checksum.
function readArray(name, chunk) {
  const { shape, codecs } = readJson(`${folder}/${name}`);
  const codecNames = codecs.map((codec) => codec.name).join();
  if (codecNames !== "bytes,crc32c") throw new Error(`${name} is stored with ${codecNames}: save it again`);
  const bytes = readFileSync(`${folder}/${name}/${chunk}`);
  const length = shape.reduce((product, size) => product * size, 1);
  return Array.from({ length }, (_, i) => bytes.readDoubleLE(8 * i));
}
