#include "join.hpp"

#include <torch/csrc/distributed/c10d/exception.h>

#include <algorithm>
#include <functional>
#include <memory>
#include <random>
#include <string_view>
#include <thread>

#include "../flight_recorder.hpp"
#include "../work.hpp"

namespace tersum::torch {
namespace {

constexpr std::string_view kHandleStart = "tersum:";
constexpr std::chrono::milliseconds kLongestSetting = std::chrono::hours(24);

auto config_with(const Settings& settings) {
  tersum_config_t* config = nullptr;
  check(tersum_config_create(&config));
  std::unique_ptr<tersum_config_t, int (*)(tersum_config_t*)> owner(config, tersum_config_destroy);
  for (const auto& [name, value] : settings)
    check(tersum_config_set(config, name.c_str(), value.c_str()));
  return owner;
}

/// "tersum:<id>:<ticket>".
struct Handle {
  std::string id, ticket;
};

Handle read_handle(const std::string& text, std::size_t index) {
  const std::size_t colon = text.find(':', kHandleStart.size());
  TORCH_CHECK(text.starts_with(kHandleStart) && colon != std::string::npos, "reconfigure: handle ",
              index, " is not one that get_reconfigure_handle() of the backend \"tersum\" gives");
  return {text.substr(kHandleStart.size(), colon - kHandleStart.size()), text.substr(colon + 1)};
}

std::string random_id() {
  std::random_device random;
  return std::to_string(std::uniform_int_distribution<std::uint64_t>()(random));
}

}  // namespace

std::string make_ticket(const Settings& settings) {
  char ticket[TERSUM_TICKET_BYTES];
  check(tersum_ticket_create(config_with(settings).get(), ticket));
  return ticket;
}

tersum_comm_t* connect(const Settings& settings) {
  tersum_comm_t* communicator = nullptr;
  check(tersum_connect(config_with(settings).get(), &communicator));
  run_abort_hooks_on_failure(communicator);
  return communicator;
}

void leave_in_background(tersum_comm_t* communicator) noexcept {
  try {
    std::thread([communicator] { tersum_comm_destroy(communicator); }).detach();
  } catch (const std::exception&) {  // no thread can be had
    tersum_comm_destroy(communicator);
  }
}

Reconfiguration::Reconfiguration(Settings settings)
    : settings_(std::move(settings)), id_(random_id()) {}

std::string Reconfiguration::handle() {
  if (ticket_.empty()) ticket_ = make_ticket(settings_);
  return std::string(kHandleStart) + id_ + ":" + ticket_;
}

std::pair<tersum_comm_t*, int> Reconfiguration::join(std::int64_t uuid,
                                                     const std::vector<std::string>& handles,
                                                     std::chrono::milliseconds timeout) {
  TORCH_CHECK(!uuids_.contains(uuid), "reconfigure: uuid ", uuid,
              " was already used: pass a new one to each call");
  TORCH_CHECK(timeout.count() > 0, "reconfigure: the timeout must be at least 1 ms");
  std::set<std::string> ids;
  std::string members = std::to_string(uuid);
  int rank = -1;
  for (std::size_t index = 0; index < handles.size(); ++index) {
    const std::string id = read_handle(handles[index], index).id;
    TORCH_CHECK(ids.insert(id).second, "reconfigure: handle ", index,
                " is of the same rank as an earlier one: pass one handle for each rank");
    if (id == id_) rank = static_cast<int>(index);
    members += " " + id;
  }
  TORCH_CHECK(rank >= 0, "reconfigure: this rank's handle is not among the ", handles.size(),
              " handles: only the new members call it");

  Settings settings = settings_;
  settings["TERSUM_RANK"] = std::to_string(rank);
  settings["TERSUM_SIZE"] = std::to_string(handles.size());
  settings["TERSUM_JOIN_TIMEOUT_MS"] = std::to_string(std::min(timeout, kLongestSetting).count());
  const std::string ticket = read_handle(handles.front(), 0).ticket;
  const bool needs_ticket = handles.size() > 1;
  if (needs_ticket) {
    TORCH_CHECK(rank == 0 ? ticket == ticket_ : !used_tickets_.contains(ticket),
                "reconfigure: the first handle has served an earlier call: collect the handles "
                "anew for each call");
    // A ticket ends with its secret. So ranks that disagree about uuid or members never meet.
    settings["TERSUM_TICKET"] = ticket + std::to_string(std::hash<std::string>()(members));
    if (rank == 0) ticket_.clear();  // its port closes, whatever comes of this
  }
  uuids_.insert(uuid);
  tersum_comm_t* communicator = nullptr;
  try {
    communicator = connect(settings);
  } catch (const c10::DistBackendError& error) {
    C10_THROW_ERROR(DistBackendError,
                    "reconfigure: the group stays as it was. All members must be alive, and pass "
                    "the same uuid and handles: " +
                        error.msg());
  }
  if (needs_ticket) used_tickets_.insert(ticket);
  last_uuid_ = std::to_string(uuid);
  return {communicator, rank};
}

}  // namespace tersum::torch
