# A project of its own: build it against an installed Tersum with
#   cmake -S . -B build -DCMAKE_PREFIX_PATH=<prefix> && cmake --build build && build/out_of_tree
cmake_minimum_required(VERSION 4.4)
project(out_of_tree LANGUAGES CXX)

find_package(tersum CONFIG REQUIRED)
add_executable(out_of_tree main.cpp threshold.cpp)
target_compile_features(out_of_tree PRIVATE cxx_std_20)
target_link_libraries(out_of_tree PRIVATE tersum::tersum)

# The method alone, as a plug-in for any program: TERSUM_PLUGINS=build/libthreshold.so TERSUM_COMPRESSOR=above+ef
add_library(threshold MODULE threshold.cpp)
target_compile_features(threshold PRIVATE cxx_std_20)
target_link_libraries(threshold PRIVATE tersum::tersum)
