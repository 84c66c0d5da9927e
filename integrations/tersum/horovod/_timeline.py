"""Timelines: what rank 0 has called, and how long it took, as a trace that ui.perfetto.dev shows."""

import ctypes
import itertools
import json
import os
import threading
import time

from tersum import _library

from . import _environment, _job

_CALLBACK = ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_int, ctypes.c_char_p)


class _Timeline:
    """The trace that is being written, event by event: a job that dies leaves one, too."""

    def __init__(self, path):
        self._file = open(path, "w", encoding="utf-8", buffering=1)
        self._lock = threading.Lock()
        self._rows = {}     # by name
        self._pending = {}  # name, operation and start of calls that have not ended, by number
        self._numbers = itertools.count(1)
        self._callback = _CALLBACK(self._on_end)
        self._begin = time.perf_counter_ns()
        self._file.write("[\n" + json.dumps({"name": "start_time_since_epoch_in_micros", "ph": "M", "pid": 0, "args": {
            "start_time_since_epoch_in_micros": time.time_ns() // 1000}}))

    def _write(self, row, **event):
        self._file.write(",\n" + json.dumps({"pid": 0, "tid": row, **event}))

    def _now(self):
        return (time.perf_counter_ns() - self._begin) / 1000

    def record(self, name, operation, handle):
        """A span from now until the work with this handle ends."""
        number = next(self._numbers)
        self._pending[number] = name, operation, self._now()
        _library.call("work_then", handle, self._callback, ctypes.c_void_p(number))

    def _on_end(self, number, code, _):
        name, operation, begin = self._pending.pop(number)
        with self._lock:
            if self._file.closed:
                return
            if name not in self._rows:
                self._rows[name] = len(self._rows) + 1
                self._write(self._rows[name], name="thread_name", ph="M", args={"name": name})
            self._write(self._rows[name], name=operation.upper(), ph="X", ts=begin, dur=self._now() - begin,
                        args={"ok": code == 0})

    def close(self):
        """Waits a moment for calls that are about to end."""
        try:
            _library.call("finish_callbacks", ctypes.c_int64(5000))
        except _library.Timeout:
            _late.append(self)
        with self._lock, self._file:
            self._file.write("\n]\n")


_timeline = None
_late = []  # closed, but the library will still call them
_watchers = []


def record(name, operation, work):
    record_handle(name, operation, work._handle)


def record_handle(name, operation, handle):
    if (timeline := _timeline) is not None:
        timeline.record(name, operation, handle)


def watch(watcher):
    """Tells watcher(is_on) whether a timeline is being recorded, now and at each change."""
    _watchers.append(watcher)
    _tell_watchers()


def _tell_watchers():
    for watcher in _watchers:
        watcher(_timeline is not None)


def start_timeline(file_path, mark_cycles=False):
    """Begins to record the calls of rank 0 in a file, until stop_timeline() or the end of the program. There are no cycles
    that could be marked. TERSUM_TRACE shows all ranks and what happens inside."""
    global _timeline
    _job.job()
    if not os.environ.get("HOROVOD_TIMELINE"):
        raise ValueError("start_timeline() needs HOROVOD_TIMELINE=DYNAMIC in the environment")
    stop_timeline()
    if _job.rank() == 0:
        _timeline = _Timeline(file_path)
        _tell_watchers()


def stop_timeline():
    """Ends the file."""
    _job.job()
    end()


def end():
    """Of a timeline, if there is one."""
    global _timeline
    ended, _timeline = _timeline, None
    if ended is not None:
        _tell_watchers()
        ended.close()


def start_with_job():
    """HOROVOD_TIMELINE=file records from init() on."""
    path = os.environ.get("HOROVOD_TIMELINE", "")
    if path and path != "DYNAMIC" and _timeline is None:
        start_timeline(path, _environment.is_on("HOROVOD_TIMELINE_MARK_CYCLES"))
