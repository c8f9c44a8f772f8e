"""Tests .ci/run and its helper scripts in a scratch repository, with stubs for make and Cargo."""

import os
import shutil
import subprocess
import tempfile
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COPIED = [".ci/run", ".config/nextest.toml", "scripts/build-cache", "scripts/suites"]
# It logs its arguments, and runs $ACTION if one of them is $WHEN.
MAKE = """#!/bin/sh
echo "$*" >>../calls
case " $* " in *" ${WHEN-} "*) eval "$ACTION" ;; esac
"""
LOCK_FILE = """[[package]]
name = "serde-json"
source = "registry+https://example.org"

[[package]]
name = "meshctl"

[[package]]
name = "patched"

[[package]]
name = "patched"
source = "registry+https://example.org"
"""
THIRD_PARTY = {".fingerprint/serde-json-a1/lib", "build/serde-json-a1/out/code.rs", "deps/libserde_json-a1.rlib"}
LOCAL = {".fingerprint/meshctl-b2/bin", "deps/serde_json-b2", ".fingerprint/patched-c3/lib", "meshctl"}


class Checkout(unittest.TestCase):
    def setUp(self) -> None:
        self.home = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.checkout = self.home / "checkout"
        self.archive = self.home / ".cache/meshwork/dependencies.tar"
        stubs = {"../bin/make": MAKE, "scripts/setup": "#!/bin/sh\n", "Cargo.lock": LOCK_FILE}
        for name, text in ({name: (ROOT / name).read_text() for name in COPIED} | stubs).items():
            self.write(name, text).chmod(0o755)
        self.shell("git init && git config user.name test && git config user.email test@example.org")
        self.head = self.commit()

    def write(self, name: str, text: str) -> Path:
        path = self.checkout / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return path

    def shell(self, command: str, status: int = 0) -> str:
        environment = {"HOME": str(self.home), "PATH": f"{self.home}/bin:{os.environ['PATH']}"}
        result = subprocess.run(
            ["sh", "-c", command], cwd=self.checkout, env=environment, capture_output=True, text=True, check=False
        )
        self.assertEqual(result.returncode, status, result.stdout + result.stderr)
        return " ".join(result.stdout.split())

    def commit(self) -> str:
        return self.shell("git add -A && git commit -q --allow-empty -m test && git rev-parse HEAD")[:8]

    def take_calls(self) -> list[str]:
        calls = (self.home / "calls").read_text().splitlines()
        self.write("../calls", "")
        return calls

    def build(self, target: str) -> None:
        for name in THIRD_PARTY | LOCAL:
            self.write(f"{target}/debug/{name}", "x" * 20_000)

    def files(self, target: str) -> dict[str, int]:
        debug = self.checkout / target / "debug"
        return {str(path.relative_to(debug)): path.stat().st_mtime_ns for path in debug.rglob("*") if path.is_file()}


class Suites(Checkout):
    def test_a_failure_stops_nothing_and_only_it_is_run_again(self) -> None:
        table = self.shell("WHEN=a ACTION=false scripts/suites run a b", 1)
        self.assertIn(f"a never failed at {self.head} b {self.head} current", table)
        self.assertIn(f"a {self.head} current", self.shell("scripts/suites run a b"))
        self.assertEqual(self.take_calls(), ["a", "b", "a"])

    def test_an_interrupted_run_resumes(self) -> None:
        self.shell("WHEN=b ACTION='kill $PPID' scripts/suites run a b c || exit 9", 9)
        self.shell("scripts/suites run a b c")
        self.assertEqual(self.take_calls(), ["a", "b", "b", "c"])

    def test_a_new_commit_makes_a_suite_due(self) -> None:
        self.shell("scripts/suites run a")
        newer = self.commit()
        self.assertIn(f"a {self.head} due", self.shell("scripts/suites status a"))
        self.assertIn(f"a {newer} current", self.shell("scripts/suites run a"))

    def test_a_failure_overrides_a_pass_at_the_same_commit(self) -> None:
        self.shell("scripts/suites run a")
        self.assertIn(f"a {self.head} failed", self.shell("WHEN=a ACTION=false scripts/suites rerun a", 1))
        self.shell("scripts/suites run a")
        self.assertEqual(self.take_calls(), ["a"] * 3)

    def test_a_dirty_tree_or_a_selection_is_neither_recorded_nor_skipped(self) -> None:
        self.shell("scripts/suites run b")
        for prefix in ["touch new;", "echo >>Cargo.lock;", "WHEN=a ACTION='touch new'", "TESTS=one"]:
            self.take_calls()
            self.assertIn("a never due", self.shell(f"{prefix} scripts/suites run a b"))
            self.assertEqual(self.take_calls(), ["a", "b"])
            self.shell("git checkout . && git clean -f")


class BuildCache(Checkout):
    def setUp(self) -> None:
        super().setUp()
        self.build("built")
        self.shell("scripts/build-cache save built")

    def test_only_registry_crates_are_restored_with_their_exact_times(self) -> None:
        self.shell("scripts/build-cache restore")
        self.assertEqual(self.files("target"), {name: self.files("built")[name] for name in THIRD_PARTY})

    def test_an_existing_build_is_left_alone(self) -> None:
        self.write("target/debug/meshd", "")
        self.shell("scripts/build-cache restore")
        self.assertEqual(set(self.files("target")), {"meshd"})

    def test_a_truncated_archive_is_ignored(self) -> None:
        os.truncate(self.archive, self.archive.stat().st_size // 2)
        self.shell("scripts/build-cache restore")
        self.assertEqual(list((self.checkout / "target").iterdir()), [])

    def test_the_size_is_bounded(self) -> None:
        self.write("built/debug/deps/libserde_json-a1.rmeta", "x" * (1 << 20))
        self.shell("MESHWORK_CACHE_MIB=1 scripts/build-cache save built")
        self.assertEqual(sum(path.stat().st_size for path in self.archive.parent.iterdir()), 0)

    def test_concurrent_runs_get_whole_archives(self) -> None:
        def save_and_restore(target: str) -> set[str]:
            self.shell(f"scripts/build-cache save built && scripts/build-cache restore {target}")
            return set(self.files(target))

        with ThreadPoolExecutor(4) as pool:
            self.assertEqual(list(pool.map(save_and_restore, "abcdefgh")), [THIRD_PARTY] * 8)


class Run(Checkout):
    def test_the_two_test_stages_cover_every_test(self) -> None:
        self.shell(".ci/run")
        exclusive, others = [call.split("'")[1] for call in self.take_calls() if "TESTS=" in call]
        self.assertIn("fairness", exclusive)
        self.assertEqual(others, f"not ({exclusive})")

    def test_each_failure_fails_the_run_and_skips_nothing(self) -> None:
        self.shell(".ci/run")
        calls = self.take_calls()
        for target in ["lint", "test-doc", "test", "test-takeover", "test-k8s"]:
            self.assertIn("FAILED", self.shell(f"WHEN={target} ACTION=false .ci/run", 1))
            self.assertCountEqual(self.take_calls(), calls)

    def test_lint_runs_after_a_failed_build(self) -> None:
        self.shell("WHEN=test-build ACTION=false .ci/run", 1)
        self.assertEqual(self.take_calls(), ["test-build", "lint"])

    def test_a_fresh_checkout_starts_from_the_crates_of_the_last_run(self) -> None:
        self.build("built")
        self.shell("WHEN=test-build ACTION='mv built target' .ci/run")
        shutil.rmtree(self.checkout / "target")
        self.shell(".ci/run")
        self.assertEqual(set(self.files("target")), THIRD_PARTY)
