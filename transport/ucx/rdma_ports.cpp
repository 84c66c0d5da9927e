#include "transport/ucx/rdma_ports.hpp"

#include <algorithm>
#include <cctype>
#include <cstdlib>
#include <fstream>

#include "transport/base/nccl_settings.hpp"
#include "transport/base/network_interfaces.hpp"
#include "transport/control/launch.hpp"

namespace tersum::transport {
namespace {

std::vector<std::filesystem::path> entries_of(const std::filesystem::path& folder) {
  std::error_code missing;
  const std::filesystem::directory_iterator entries(folder, missing);
  std::vector<std::filesystem::path> found(begin(entries), end(entries));
  std::ranges::sort(found);
  return found;
}

std::string first_line(const std::filesystem::path& file) {
  std::string line;
  std::ifstream in(file);
  std::getline(in, line);
  return line;
}

/// InfiniBand's interfaces are listed with the card, RoCE's with the port's addresses.
bool belongs_to(const std::filesystem::path& card, const std::filesystem::path& port,
                const std::string& interface) {
  std::error_code missing;
  if (std::filesystem::exists(card / "device/net" / interface, missing)) return true;
  return std::ranges::any_of(entries_of(port / "gid_attrs/ndevs"),
                             [&](const auto& file) { return first_line(file) == interface; });
}

/// Returns the setting that keeps NCCL from RDMA, or an empty text.
std::string setting_against_rdma() {
  const auto disable = nccl_variable("NCCL_IB_DISABLE");
  if (disable && std::strtoll(disable->value.c_str(), nullptr, 0) != 0) return disable->setting;
  const auto lower = [](unsigned char letter) { return std::tolower(letter); };
  const auto net = nccl_variable("NCCL_NET");
  if (net && std::ranges::equal(net->value, std::string_view("socket"), {}, lower))
    return net->setting;
  return {};
}

/// Whether a value of NCCL_IB_HCA allows a port such as "mlx5_0:1".
bool is_allowed_by(const std::string& list, const std::string& port) {
  // To NCCL a list without names stands for all ports.
  if (list.find_first_not_of("^=,") == std::string::npos) return !list.starts_with('^');
  const std::size_t colon = port.rfind(':');
  const long number = std::strtol(port.c_str() + colon + 1, nullptr, 10);
  return control::place_in(list, port.substr(0, colon), number).has_value();
}

bool is_infiniband(const std::string& port, const std::filesystem::path& sysfs) {
  const std::size_t colon = port.rfind(':');
  return first_line(sysfs / "class/infiniband" / port.substr(0, colon) / "ports" /
                    port.substr(colon + 1) / "link_layer") == "InfiniBand";
}

/// Whether a variable sets this key for any of UCX's RDMA transports.
bool is_set_for_ucx(const std::string& key) {
  const auto prefixes = {"UCX_",         "UCX_IB_",     "UCX_RC_",      "UCX_RC_VERBS_",
                         "UCX_RC_MLX5_", "UCX_UD_",     "UCX_UD_MLX5_", "UCX_UD_VERBS_",
                         "UCX_DC_",      "UCX_DC_MLX5_"};
  return std::ranges::any_of(prefixes, [&](const char* prefix) {
    return process_environment()(prefix + key).has_value();
  });
}

}  // namespace

std::vector<std::string> rdma_ports(const std::string& interface,
                                    const std::filesystem::path& sysfs) {
  std::vector<std::string> found;
  for (const auto& card : entries_of(sysfs / "class/infiniband")) {
    for (const auto& port : entries_of(card / "ports")) {
      const std::string name = card.filename().string() + ":" + port.filename().string();
      if (first_line(port / "state") == "4: ACTIVE" &&
          (interface.empty() || interface == name || belongs_to(card, port, interface))) {
        found.push_back(name);
      }
    }
  }
  return found;
}

RdmaChoice choose_rdma_ports(const std::string& interface, const std::filesystem::path& sysfs) {
  if (rdma_ports("", sysfs).empty()) return {{}, "this host has no active InfiniBand or RoCE port"};
  if (const std::string setting = setting_against_rdma(); !setting.empty())
    return {{}, setting + " turns RDMA off"};
  std::vector<std::string> ports = rdma_ports(interface, sysfs);
  if (ports.empty()) return {{}, "no active InfiniBand or RoCE port belongs to TERSUM_INTERFACE"};
  const auto list = nccl_variable("NCCL_IB_HCA");
  const std::string devices = process_environment()("UCX_NET_DEVICES").value_or("all");
  if (!list || !interface.empty() || devices != "all") return {ports, {}};
  std::erase_if(ports, [&](const std::string& port) { return !is_allowed_by(list->value, port); });
  if (ports.empty()) return {{}, list->setting + " leaves no active InfiniBand or RoCE port"};
  return {ports, {}, true};
}

std::map<std::string, long> rdma_settings(const std::vector<std::string>& ports, int traffic_class,
                                          const std::filesystem::path& sysfs) {
  std::map<std::string, long> settings;
  const auto follow = [&](const char* name, const char* key, long largest) {
    const std::string text = nccl_variable(name).value_or(NcclVariable()).value;
    char* end = nullptr;
    const long value = std::strtol(text.c_str(), &end, 0);
    // NCCL takes its default for -1, and for what is no number.
    if (end != text.c_str() && value >= 0 && value <= largest) settings[key] = value;
  };
  follow("NCCL_IB_TC", "TRAFFIC_CLASS", 255);
  follow("NCCL_IB_SL", "SL", 15);
  // NCCL uses this index only for RoCE. On InfiniBand, UCX would fail for lack of such a GID.
  if (std::ranges::none_of(ports, [&](const auto& port) { return is_infiniband(port, sysfs); }))
    follow("NCCL_IB_GID_INDEX", "GID_INDEX", 255);
  if (traffic_class != 0) settings["TRAFFIC_CLASS"] = traffic_class;
  std::erase_if(settings, [](const auto& setting) { return is_set_for_ucx(setting.first); });
  return settings;
}

bool rdma_reaches_gpus(const std::filesystem::path& sysfs) {
  std::error_code missing;
  return std::filesystem::exists(sysfs / "module/nvidia_peermem", missing) ||
         std::filesystem::exists(sysfs / "module/nv_peer_mem", missing);
}

}  // namespace tersum::transport
