#include "src/exchange/momentum/velocities.hpp"

#include <utility>

#include "tersum/error.hpp"

namespace tersum::runtime {

ArrayPasses& Velocities::passes(const Entry& entry) const {
  const bool on_device = entry.gradient.memory == MemoryType::Cuda;
  std::unique_ptr<ArrayPasses>& made = on_device ? device_ : host_;
  if (!made) made = on_device ? passes_on_device() : passes_on_host();
  return *made;
}

void Velocities::add(const Gradient& gradient, double momentum) try {
  Entry& added = entries_.emplace_back(Entry{gradient, momentum});
  if (momentum == 0 || !gradient.undoes_momentum) return;
  for (auto* const copy : {&added.last, &added.next})
    *copy = passes(added).allocate(added.bytes() + 1);  // never of no bytes
} catch (const Error& error) {
  if (error.code() != Code::OutOfMemory) throw;
  throw Error(Code::OutOfMemory,
              "there is no room for the velocities of gradient " + gradient.key +
                  ", two copies of which a compressor with momentum needs beside its residuals. "
                  "Use preset:lean, which keeps none (" +
                  error.status().message() + ")");
}

const Velocities::Entry& Velocities::entry_with_velocity(std::size_t index) const {
  if (index >= entries_.size())
    throw Error(Code::InvalidArgument, "there is no gradient with index " + std::to_string(index));
  if (has(index)) return entries_[index];
  throw Error(Code::InvalidArgument, "gradient " + entries_[index].gradient.key +
                                         " has no momentum to undo, and so no velocity");
}

void Velocities::subtract(std::size_t index, void* result, Stream stream) {
  Entry& one = entries_[index];
  if (!one.last || one.gradient.count == 0) return;
  passes(one).subtract(one.at(result), one.momentum, one.last.get(), one.next.get(), stream);
  one.is_written = true;
}

void Velocities::commit() noexcept {
  for (std::size_t index = 0; index < entries_.size(); ++index) commit(index);
}

void Velocities::commit(std::size_t index) noexcept {
  Entry& one = entries_[index];
  if (std::exchange(one.is_written, false)) one.last.swap(one.next);
}

void Velocities::rollback() noexcept {
  for (Entry& one : entries_) one.is_written = false;
}

void Velocities::look(std::size_t index, void* result, Stream stream) {
  const Entry& one = entries_[index];
  if ((host_ || device_) && one.gradient.count > 0) passes(one).look(one.at(result), stream);
}

void Velocities::commit_if_finite() {
  const bool on_host = host_ && host_->take_overflow();
  const bool on_device = device_ && device_->take_overflow();
  on_host || on_device ? rollback() : commit();
}

void Velocities::scale(double factor) {
  for (const Entry& one : entries_)
    if (one.last) passes(one).multiply(one.at(one.last.get()), factor);
}

void Velocities::get(std::size_t index, void* values) const {
  const Entry& one = entry_with_velocity(index);
  if (one.bytes() == 0) return;
  if (values == nullptr) throw Error(Code::InvalidArgument, "values is NULL");
  passes(one).copy(values, one.last.get(), one.bytes());
}

void Velocities::set(std::size_t index, const void* values) {
  const Entry& one = entry_with_velocity(index);
  passes(one).copy(one.last.get(), values, one.bytes());
}

Velocities::Saved Velocities::save() const {
  Saved saved;
  for (std::size_t index = 0; index < entries_.size(); ++index) {
    if (!has(index)) continue;
    std::vector<std::byte>& values = saved[entries_[index].gradient.key];
    values.resize(entries_[index].bytes());
    get(index, values.data());
  }
  return saved;
}

void Velocities::load(const Saved& saved) {
  for (std::size_t index = 0; index < entries_.size(); ++index) {
    if (!has(index)) continue;
    const auto found = saved.find(entries_[index].gradient.key);
    const bool fits = found != saved.end() && found->second.size() == entries_[index].bytes();
    set(index, fits ? found->second.data() : nullptr);
  }
}

}  // namespace tersum::runtime
