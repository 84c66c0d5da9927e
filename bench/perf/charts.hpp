// The picture of --svg: time against size, and for compressors also gain against error.
#pragma once

#include <nlohmann/json.hpp>
#include <string>

namespace tersum::perf {

/// Draws a document as --json writes it. Error System if the file cannot be written.
void write_charts(const nlohmann::ordered_json& document, const std::string& path);

}  // namespace tersum::perf
