# A project of its own: build it against an installed Tersum with
#   cmake -S . -B build -DCMAKE_PREFIX_PATH=<prefix> && cmake --build build && build/out_of_tree
cmake_minimum_required(VERSION 4.4)
project(out_of_tree LANGUAGES CXX)

find_package(tersum CONFIG REQUIRED)
find_package(Threads REQUIRED)
add_executable(out_of_tree main.cpp fixed16.cpp)
target_compile_features(out_of_tree PRIVATE cxx_std_20)
target_link_libraries(out_of_tree PRIVATE tersum::tersum Threads::Threads)

add_library(fixed16 MODULE plugin.cpp fixed16.cpp)
target_compile_features(fixed16 PRIVATE cxx_std_20)
target_link_libraries(fixed16 PRIVATE tersum::tersum)
